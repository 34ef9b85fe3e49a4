//! Checks that a client that writes a volume has its key.
//!
//! The proof is required of a client that joined for one volume, and of every client if the volume demands it. The
//! proof of any other client is not checked, because that client could as well send the request of a released version.
//!
//! Everybody who may read a volume sees its epoch. So a client that needs a proof may use only an epoch that its own
//! certificate has acquired.

use super::Service;
use crate::state::State;
use crate::state::kv::{Kv, KvError};
use qsfs_proto::api::{MetadError, Mutation, Role, Secret, Volume};
use qsfs_proto::identity::PeerIdentity;
use qsfs_proto::key_proof;
use qsfs_proto::server::CallError;
use qsfs_zstor::id::{Epoch, VolumeId};

/// What a mutation does with the lease of a volume.
#[derive(Clone, Copy)]
enum LeaseUse<'a> {
    Acquire(Option<&'a Secret>),
    /// A change under this epoch, or under the present one.
    Write(Option<Epoch>),
}

/// The match has no wildcard, so that the author of a new mutation has to decide.
fn lease_use<'a>(
    caller: &PeerIdentity,
    mutation: &'a Mutation,
) -> Option<(VolumeId, LeaseUse<'a>)> {
    match mutation {
        Mutation::AcquireLease { volume, .. } => Some((*volume, LeaseUse::Acquire(None))),
        Mutation::AcquireLeaseWithProof { volume, proof, .. } => {
            Some((*volume, LeaseUse::Acquire(Some(proof))))
        }
        // Whoever creates or manages a volume needs no lease for these.
        Mutation::SetKeyVerifier { .. } | Mutation::RequestSnapshot { .. }
            if caller.role == Role::Admin || caller.is_provisioner() =>
        {
            None
        }
        Mutation::RenewLease { volume, epoch, .. }
        | Mutation::ReleaseLease { volume, epoch }
        | Mutation::CommitDatafiles { volume, epoch, .. }
        | Mutation::AcceptLoss { volume, epoch, .. }
        | Mutation::ReportUnrecorded { volume, epoch, .. }
        | Mutation::ReleaseDatafiles { volume, epoch, .. }
        | Mutation::AbandonStripes { volume, epoch, .. }
        | Mutation::RotateKey { volume, epoch, .. }
        | Mutation::SetLabelSecret { volume, epoch, .. }
        | Mutation::RetireKeys { volume, epoch, .. }
        | Mutation::SetKeyVerifier { volume, epoch, .. }
        | Mutation::ReportRewrite { volume, epoch, .. } => {
            Some((*volume, LeaseUse::Write(Some(*epoch))))
        }
        Mutation::ReplaceRecord { epoch, record } => {
            Some((record.volume, LeaseUse::Write(Some(*epoch))))
        }
        Mutation::SetTailLog { volume, log } => Some((*volume, LeaseUse::Write(Some(log.epoch)))),
        // The writer would remove a snapshot for whoever asks.
        Mutation::RequestSnapshot { volume, .. } => Some((*volume, LeaseUse::Write(None))),
        Mutation::CreateVolume { .. }
        | Mutation::RecoverVolume { .. }
        | Mutation::AlterVolume { .. }
        | Mutation::DeleteVolume { .. }
        | Mutation::RemoveVolume { .. }
        | Mutation::UndeleteVolume { .. }
        | Mutation::PurgeVolume { .. }
        | Mutation::RenameVolume { .. }
        | Mutation::SetPolicy { .. }
        | Mutation::SetPolicyWithDisks { .. }
        | Mutation::SetOffsiteWithin { .. }
        | Mutation::SetLocations { .. }
        | Mutation::SetFsync { .. }
        | Mutation::SetKitRecovery { .. }
        | Mutation::SetRetention { .. }
        | Mutation::RollBack { .. }
        | Mutation::FallBack { .. }
        | Mutation::DiscardSetAside { .. }
        | Mutation::RequireKeyProof { .. }
        | Mutation::SetAccessRule { .. }
        | Mutation::SetStorageLimit { .. }
        | Mutation::ClaimBackend(_)
        | Mutation::ClaimStorage(_)
        | Mutation::SetHandover { .. }
        | Mutation::ReportMirror { .. }
        | Mutation::SettleFork { .. }
        | Mutation::RetainBranch { .. }
        | Mutation::ReportTails { .. }
        | Mutation::SetStranded { .. }
        | Mutation::ScheduleDrills { .. }
        | Mutation::RecordDrill { .. }
        | Mutation::ReportShards { .. }
        | Mutation::ReportContents { .. }
        | Mutation::SwapShard { .. }
        | Mutation::RegisterAgent { .. }
        | Mutation::RegisterBackend { .. }
        | Mutation::SetBackendIntent { .. }
        | Mutation::GiveUpBackend { .. }
        | Mutation::ControlRepairs(_)
        | Mutation::SetSettings(_)
        | Mutation::SetCertificateLife { .. }
        | Mutation::SetVolumeGrace { .. }
        | Mutation::SetMemberAddress { .. }
        | Mutation::SetMainLocation { .. }
        | Mutation::CreateToken { .. }
        | Mutation::CreateVolumeToken { .. }
        | Mutation::RevokeToken { .. }
        | Mutation::MergeChoices { .. }
        | Mutation::DismissLostChanges
        | Mutation::FenceClients { .. } => None,
    }
}

/// Returns why the caller may not use the lease in this way.
fn refusal<K: Kv>(
    state: &State<K>,
    (caller, name): (&PeerIdentity, &str),
    (id, lease_use): (VolumeId, LeaseUse<'_>),
) -> Result<Option<MetadError>, KvError> {
    if matches!(lease_use, LeaseUse::Acquire(None))
        && state.retention(id)?.rollback_epoch != Epoch(0)
    {
        let text =
            "the volume was rolled back, and this client would undo that; upgrade the client";
        return Ok(Some(MetadError::Denied(text.into())));
    }
    if !caller.must_prove_key() && !state.requires_key_proof(id)? {
        return Ok(None);
    }
    let Some(volume) = state.volume(id)? else {
        return Ok(None);
    };
    Ok(match lease_use {
        LeaseUse::Acquire(proof) => proof_refusal(&volume, proof, state.key_verifier(&volume)?),
        // The state refuses a former epoch, or repeats its first answer to the request.
        LeaseUse::Write(Some(epoch)) if epoch < volume.epoch => None,
        LeaseUse::Write(epoch) => {
            // The holder of a lease from before the upgrade is not recorded.
            let holder = state.lease_holder(&volume)?;
            let holds = holder.map_or(!caller.must_prove_key(), |holder| holder == name);
            (epoch > Some(volume.epoch) || !holds).then_some(MetadError::Fenced {
                current: volume.epoch,
            })
        }
    })
}

fn proof_refusal(
    volume: &Volume,
    proof: Option<&Secret>,
    verifier: Option<[u8; 32]>,
) -> Option<MetadError> {
    let name = &volume.name;
    let why = match (proof, verifier) {
        (Some(proof), Some(verifier)) if key_proof::verify(proof, &verifier) => return None,
        (Some(_), Some(_)) => {
            "this client has not proven it; mount with the newest recovery kit".to_owned()
        }
        (None, _) => "this client has sent none; upgrade the client".to_owned(),
        (Some(_), None) => format!(
            "metad cannot check the present key yet; run `qsfs key require-proof {name} no` as an admin who has the \
             recovery kit"
        ),
    };
    Some(MetadError::Denied(format!(
        "writing volume {name} needs a proof of its key, but {why}"
    )))
}

impl Service {
    /// Checks a mutation that acquires or uses a lease, and takes the proof out of it.
    pub(super) async fn check_key_proof(
        &self,
        caller: (&PeerIdentity, &str),
        mutation: Mutation,
    ) -> Result<Mutation, CallError> {
        if let Some(wanted) = lease_use(caller.0, &mutation) {
            if matches!(wanted.1, LeaseUse::Acquire(_)) {
                // A new leader may not have applied the newest rollback or rule yet.
                self.consensus.recent_barrier().await?;
            }
            let check = || self.read(|state| refusal(state, caller, wanted));
            if check()?.is_some() {
                // Only the leader may refuse, and only by its newest state.
                self.consensus.barrier().await?;
                check()?.map_or(Ok(()), Err)?;
            }
        }
        Ok(match mutation {
            Mutation::AcquireLeaseWithProof {
                volume,
                client,
                holder,
                takeover,
                ..
            } => Mutation::AcquireLease {
                volume,
                client,
                holder,
                takeover,
            },
            other => other,
        })
    }
}
