//! Authorization of connections to this agent's backends.
//!
//! A backend stores the pieces of all volumes in one namespace, and every client and agent knows its password. The
//! certificate of a connection therefore decides what is allowed:
//!
//! | certificate | may |
//! | --- | --- |
//! | agent | read all pieces |
//! | read-only client | read the pieces and the tail of its volume |
//! | client | the same for its volumes; dial the relay; with the lease add pieces, change the tail, accept there |
//! | admin | the same for all volumes; list keys; read the label unless [retention](RetentionMemory) forbids that |
//! | local admin | the same; read and write the label; add and delete the pieces of stored backups |
//!
//! Nobody replaces a piece or deletes a piece of a volume over the network. Only the agent itself does that.
//! A client or an admin may add [lost pieces](lost_pieces) without the lease.

use crate::backends::store::BackendStores;
use crate::handler::volume_of;
use crate::metad::lease_holders::{LeaseHolders, WriteRefusal};
use crate::metad::lost_pieces;
use crate::metad::retention::RetentionMemory;
use crate::metad::storage_limits::{LimitRefusal, StorageLimits};
use futures::future::BoxFuture;
use qsfs_proto::api::Role;
use qsfs_proto::client::MetadClient;
use qsfs_proto::identity::{PeerIdentity, VolumeScope, client_name};
use qsfs_proto::internal::StorageKind;
use qsfs_tail::protocol::{self, ReplicaAction, ReplicaAnswer, ReplicaError};
use qsfs_zdb::server::{Access, Gatekeeper, Guard, Ruling};
use qsfs_zstor::id::VolumeId;
use qsfs_zstor::piece::PieceKey;
use rustls_pki_types::CertificateDer;
use std::sync::Arc;
use std::time::Duration;

/// Roles that may connect to a backend.
pub(crate) const ROLES: &[Role] = &[Role::Agent, Role::Client, Role::Admin];

/// How long a piece or a parked connection of an unknown writer waits for metad. Clients give up after 10 s of silence.
const PIECE_PATIENCE: Duration = Duration::from_secs(5);
/// How long a change of a tail by an unknown writer waits for metad. Clients give up after 3 s of silence.
const TAIL_PATIENCE: Duration = Duration::from_secs(2);

/// The kind of certificate that a connection has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CallerKind {
    Agent,
    Reader(VolumeScope),
    Writer(VolumeScope),
    Admin,
    LocalAdmin,
}

/// What is left to check of a request that the certificate permits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Permission {
    Granted,
    /// The caller must hold the lease of the volume, unless the piece is lost.
    AddPiece(VolumeId),
    /// The caller must hold the lease of the volume.
    ChangeTail(VolumeId),
    /// The caller must hold the lease of the volume, as far as metad can be asked.
    FenceTail(VolumeId),
    /// The caller must hold the lease of the volume.
    AcceptRelayed(VolumeId),
    /// The label must not be protected.
    ReadLabel,
    WriteLabel,
    /// The deletion waits for the agent's delay.
    DeleteBackupPiece,
}

impl CallerKind {
    fn of(peer: &PeerIdentity) -> Option<Self> {
        Some(match peer.role {
            Role::Admin if peer.is_local_admin() => Self::LocalAdmin,
            Role::Admin => Self::Admin,
            Role::Agent => Self::Agent,
            Role::Client if peer.is_read_only() => Self::Reader(peer.volume_scope()?),
            Role::Client => Self::Writer(peer.volume_scope()?),
            Role::Metad => return None,
        })
    }

    fn may_read(self, key: &[u8]) -> bool {
        match self {
            Self::Reader(VolumeScope::One(own)) | Self::Writer(VolumeScope::One(own)) => {
                key.starts_with(&PieceKey::prefix_of(own))
            }
            Self::Reader(VolumeScope::All)
            | Self::Writer(VolumeScope::All)
            | Self::Agent
            | Self::Admin
            | Self::LocalAdmin => true,
        }
    }

    /// Decides a request by the certificate alone; `None` denies it. Stored backups have the volume id `backups`.
    fn permission(self, access: Access<'_>, backups: VolumeId) -> Option<Permission> {
        let is_local = self == Self::LocalAdmin;
        let is_admin = is_local || self == Self::Admin;
        let is_writer = is_admin || matches!(self, Self::Writer(_));
        let granted_if = |is_permitted: bool| is_permitted.then_some(Permission::Granted);
        let may_write = |volume| is_writer && self.may_read(&PieceKey::prefix_of(volume));
        match access {
            Access::Harmless => Some(Permission::Granted),
            Access::Read(keys) => granted_if(keys.iter().all(|key| self.may_read(key))),
            Access::List => granted_if(is_admin),
            Access::Set(key) => match PieceKey::from_bytes(key)?.volume {
                volume if volume == backups => granted_if(is_local),
                volume => (is_writer && self.may_read(key)).then_some(Permission::AddPiece(volume)),
            },
            Access::Delete(key) => (is_local && PieceKey::from_bytes(key)?.volume == backups)
                .then_some(Permission::DeleteBackupPiece),
            Access::Tail { key, request } => {
                let volume =
                    volume_of(key).filter(|_| self != Self::Agent && self.may_read(key))?;
                match protocol::short_action(request) {
                    Some(ReplicaAction::Inspect | ReplicaAction::Read(_)) => {
                        Some(Permission::Granted)
                    }
                    Some(ReplicaAction::Probe) => granted_if(is_writer),
                    Some(ReplicaAction::Fence) => {
                        is_writer.then_some(Permission::FenceTail(volume))
                    }
                    Some(
                        ReplicaAction::Create | ReplicaAction::Append(..) | ReplicaAction::Trim(_),
                    )
                    | None => is_writer.then_some(Permission::ChangeTail(volume)),
                }
            }
            Access::ReadLabel if is_local => Some(Permission::Granted),
            Access::ReadLabel => is_admin.then_some(Permission::ReadLabel),
            Access::WriteLabel => is_local.then_some(Permission::WriteLabel),
            Access::AcceptRelayed(volume) => {
                let volume = VolumeId::from_bytes(volume);
                may_write(volume).then_some(Permission::AcceptRelayed(volume))
            }
            Access::DialRelayed(volume) => granted_if(may_write(VolumeId::from_bytes(volume))),
            Access::Manage => None,
        }
    }
}

/// What the agent knows for its decisions about all connections.
pub(crate) struct BackendGatekeeper {
    pub(crate) stores: Arc<BackendStores>,
    pub(crate) holders: LeaseHolders,
    pub(crate) metad: MetadClient,
    pub(crate) retention: Arc<RetentionMemory>,
    pub(crate) limits: Arc<StorageLimits>,
}

impl std::fmt::Debug for BackendGatekeeper {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("BackendGatekeeper")
    }
}

impl Gatekeeper for BackendGatekeeper {
    fn admit(self: Arc<Self>, certificate: &CertificateDer<'_>) -> Option<Box<dyn Guard>> {
        let peer = PeerIdentity::from_certificate(certificate).ok()?;
        Some(Box::new(ConnectionGuard {
            agent: self,
            kind: CallerKind::of(&peer)?,
            name: client_name(certificate).unwrap_or(peer.subject),
            backups: VolumeId::from_bytes(*peer.cluster.as_bytes()),
        }))
    }
}

struct ConnectionGuard {
    agent: Arc<BackendGatekeeper>,
    kind: CallerKind,
    /// The name of the certificate.
    name: String,
    /// The volume id of stored backups, which is the id of the cluster.
    backups: VolumeId,
}

impl Guard for ConnectionGuard {
    fn decide<'a>(
        &'a self,
        namespace: Option<&'a str>,
        access: Access<'a>,
    ) -> BoxFuture<'a, Ruling> {
        Box::pin(async move {
            let Some(permission) = self.kind.permission(access, self.backups) else {
                return Ruling::Deny;
            };
            let holders = &self.agent.holders;
            let retention = &self.agent.retention;
            match permission {
                Permission::Granted => Ruling::Allow,
                Permission::AddPiece(volume) | Permission::AcceptRelayed(volume) => {
                    match holders.check(volume, &self.name, PIECE_PATIENCE).await {
                        Ok(()) => Ruling::Allow,
                        Err(WriteRefusal::NotHolder) if self.adds_lost_piece(access).await => {
                            Ruling::Allow
                        }
                        Err(refusal) => refuse(&refusal),
                    }
                }
                Permission::ChangeTail(volume) => {
                    tail_ruling(holders.check(volume, &self.name, TAIL_PATIENCE).await)
                }
                Permission::FenceTail(volume) => {
                    match holders.check(volume, &self.name, TAIL_PATIENCE).await {
                        // A fence destroys nothing, whereas a takeover may discard a tail that it cannot fence.
                        Err(WriteRefusal::Unconfirmed) => Ruling::Allow,
                        checked => tail_ruling(checked),
                    }
                }
                Permission::ReadLabel => match retention.check_label_is_open().await {
                    Ok(()) => Ruling::Allow,
                    Err(refusal) => refuse(&refusal),
                },
                Permission::WriteLabel => {
                    retention.ask_again();
                    self.agent.limits.ask_again();
                    Ruling::Allow
                }
                Permission::DeleteBackupPiece => self.delete(namespace, access).await,
            }
        })
    }

    fn decide_with_size<'a>(
        &'a self,
        namespace: Option<&'a str>,
        access: Access<'a>,
        bytes: usize,
    ) -> BoxFuture<'a, Ruling> {
        Box::pin(async move {
            match self.decide(namespace, access).await {
                Ruling::Allow => self
                    .refusal_by_limit(namespace, access, bytes as u64)
                    .await
                    .unwrap_or(Ruling::Allow),
                other => other,
            }
        })
    }
}

impl ConnectionGuard {
    async fn adds_lost_piece(&self, access: Access<'_>) -> bool {
        let Access::Set(key) = access else {
            return false;
        };
        let Some(key) = PieceKey::from_bytes(key) else {
            return false;
        };
        let asking = Box::pin(lost_pieces::is_lost(&self.agent.metad, key));
        matches!(
            tokio::time::timeout(PIECE_PATIENCE, asking).await,
            Ok(Ok(true))
        )
    }

    /// Returns the answer to a request that would take its volume beyond the storage limit.
    async fn refusal_by_limit(
        &self,
        namespace: Option<&str>,
        access: Access<'_>,
        bytes: u64,
    ) -> Option<Ruling> {
        let (volume, kind, patience) = match access {
            Access::Set(key) => (
                PieceKey::from_bytes(key)?.volume,
                StorageKind::Pieces,
                PIECE_PATIENCE,
            ),
            Access::Tail { key, request } => match protocol::short_action(request) {
                None | Some(ReplicaAction::Append(..) | ReplicaAction::Create) => {
                    (volume_of(key)?, StorageKind::Tail, TAIL_PATIENCE)
                }
                Some(_) => return None,
            },
            _ => return None,
        };
        let backend = self.agent.stores.handler.backend_id(namespace?)?;
        let admitted = self
            .agent
            .limits
            .admit((volume, backend, kind), bytes, patience);
        Some(match (kind, admitted.await.err()?) {
            (StorageKind::Pieces, refusal) => Ruling::Refuse(refusal.to_string()),
            (StorageKind::Tail, LimitRefusal::Full) => tail_error(ReplicaError::Full),
            (StorageKind::Tail, refusal) => tail_error(ReplicaError::failed(refusal)),
        })
    }

    /// Deletes a piece as the agent deletes any other, so that its delay applies.
    async fn delete(&self, namespace: Option<&str>, access: Access<'_>) -> Ruling {
        let stores = &self.agent.stores;
        let store =
            namespace.and_then(|namespace| stores.own(stores.handler.backend_id(namespace)?));
        let (Some(store), Access::Delete(key)) = (store, access) else {
            return Ruling::Refuse("Namespace not found".to_owned());
        };
        match store.delete(key).await {
            Ok(true) => Ruling::Done,
            Ok(false) => Ruling::Refuse("Key not found".to_owned()),
            Err(error) => Ruling::Refuse(format!(
                "Cannot delete: {}",
                error.to_string().escape_debug()
            )),
        }
    }
}

fn refuse(reason: &dyn std::error::Error) -> Ruling {
    Ruling::Refuse(format!("Permission denied: {reason}"))
}

/// Answers a refused change of a tail in the protocol of tails. A writer that was taken over gets the same error as
/// from a fenced segment.
fn tail_ruling(checked: Result<(), WriteRefusal>) -> Ruling {
    match checked {
        Ok(()) => Ruling::Allow,
        Err(WriteRefusal::NotHolder) => tail_error(ReplicaError::Fenced),
        Err(refusal) => tail_error(ReplicaError::failed(refusal)),
    }
}

fn tail_error(error: ReplicaError) -> Ruling {
    Ruling::Answer(protocol::encode(&Err::<ReplicaAnswer, _>(error)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use qsfs_proto::api::SegmentId;
    use qsfs_tail::protocol::ReplicaRequest;
    use qsfs_zstor::id::{DatafileId, Epoch, Salt};

    const OWN: VolumeId = VolumeId::from_bytes([1; 16]);
    const OTHER: VolumeId = VolumeId::from_bytes([2; 16]);
    const BACKUPS: VolumeId = VolumeId::from_bytes([3; 16]);

    fn piece(volume: VolumeId) -> [u8; PieceKey::BYTES] {
        let key = PieceKey {
            volume,
            datafile: DatafileId(1),
            salt: Salt::from_bytes([4; 16]),
            shard: 0,
            piece: 0,
        };
        key.to_bytes()
    }

    /// One letter for each kind of caller that is not denied: agent, reader, kit, client of all volumes, admin (`x`),
    /// local admin. It is a capital if more than the certificate is checked.
    fn permitted(access: Access<'_>) -> String {
        let kinds = [
            ('a', CallerKind::Agent),
            ('r', CallerKind::Reader(VolumeScope::One(OWN))),
            ('k', CallerKind::Writer(VolumeScope::One(OWN))),
            ('c', CallerKind::Writer(VolumeScope::All)),
            ('x', CallerKind::Admin),
            ('l', CallerKind::LocalAdmin),
        ];
        let letter = |(letter, kind): (char, CallerKind)| match kind.permission(access, BACKUPS)? {
            Permission::Granted => Some(letter),
            _ => Some(letter.to_ascii_uppercase()),
        };
        kinds.into_iter().filter_map(letter).collect()
    }

    #[test]
    fn each_certificate_has_its_rights_to_pieces_and_the_label() {
        let keys = [OWN, OTHER].map(|volume| Bytes::copy_from_slice(&piece(volume)));
        assert_eq!(permitted(Access::Read(&keys[..1])), "arkcxl");
        assert_eq!(permitted(Access::Read(&keys)), "acxl");
        assert_eq!(permitted(Access::List), "xl");
        assert_eq!(permitted(Access::Set(&piece(OWN))), "KCXL");
        assert_eq!(permitted(Access::Set(&piece(OTHER))), "CXL");
        assert_eq!(permitted(Access::Set(&piece(BACKUPS))), "l");
        assert_eq!(permitted(Access::Set(&piece(OWN)[..40])), "");
        assert_eq!(permitted(Access::Delete(&piece(OWN))), "");
        assert_eq!(permitted(Access::Delete(&piece(BACKUPS))), "L");
        assert_eq!(permitted(Access::ReadLabel), "Xl");
        assert_eq!(permitted(Access::WriteLabel), "L");
        assert_eq!(permitted(Access::Manage), "");
    }

    #[test]
    fn writers_dial_the_relay_and_accept_there_only_with_the_lease() {
        assert_eq!(permitted(Access::DialRelayed(*OWN.as_bytes())), "kcxl");
        assert_eq!(permitted(Access::DialRelayed(*OTHER.as_bytes())), "cxl");
        assert_eq!(permitted(Access::AcceptRelayed(*OWN.as_bytes())), "KCXL");
        assert_eq!(permitted(Access::AcceptRelayed(*OTHER.as_bytes())), "CXL");
    }

    #[test]
    fn a_tail_is_read_by_all_of_its_volume_and_changed_only_with_the_lease() {
        let tail = |volume, action| {
            let segment = SegmentId {
                epoch: Epoch(u64::MAX),
                number: u32::MAX,
            };
            permitted(Access::Tail {
                key: &PieceKey::prefix_of(volume),
                request: &protocol::encode(&ReplicaRequest { segment, action }),
            })
        };
        assert_eq!(tail(OWN, ReplicaAction::Inspect), "rkcxl");
        assert_eq!(tail(OWN, ReplicaAction::Read(u64::MAX)), "rkcxl");
        assert_eq!(tail(OTHER, ReplicaAction::Read(0)), "cxl");
        assert_eq!(tail(OWN, ReplicaAction::Probe), "kcxl");
        for action in [
            ReplicaAction::Create,
            ReplicaAction::Append(0, Bytes::new()),
            ReplicaAction::Append(0, vec![5; 1_000].into()),
            ReplicaAction::Fence,
            ReplicaAction::Trim(1),
        ] {
            assert_eq!(tail(OWN, action), "KCXL");
        }
    }
}
