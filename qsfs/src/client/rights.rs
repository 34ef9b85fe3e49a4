//! What a certificate or a token permits, as the lists of clients and tokens show it.

use qsfs_proto::api::{KnownClient, Role, Volume};
use qsfs_proto::identity::{PeerIdentity, VolumeScope};
use qsfs_zstor::id::{ClusterId, VolumeId};
use serde_json::{Value, json};

#[derive(Debug)]
pub(crate) struct Rights {
    role: Role,
    /// The only volume of a client, with its name unless it was removed.
    volume: Option<(VolumeId, Option<String>)>,
    read_only: bool,
    is_provisioner: bool,
}

impl Rights {
    pub(crate) fn new(
        role: Role,
        volume: Option<VolumeId>,
        read_only: bool,
        volumes: &[Volume],
    ) -> Self {
        let name = |id| {
            volumes
                .iter()
                .find(|volume| volume.id == id)
                .map(|volume| volume.name.to_string())
        };
        Self {
            role,
            volume: volume.map(|id| (id, name(id))),
            read_only,
            is_provisioner: false,
        }
    }

    pub(super) fn of(client: &KnownClient, cluster: ClusterId, volumes: &[Volume]) -> Self {
        let peer = PeerIdentity {
            cluster,
            role: client.role,
            subject: client.subject.clone(),
        };
        let volume = match peer.volume_scope() {
            Some(VolumeScope::One(volume)) => Some(volume),
            Some(VolumeScope::All) | None => None,
        };
        Self {
            is_provisioner: peer.is_provisioner(),
            ..Self::new(client.role, volume, peer.is_read_only(), volumes)
        }
    }

    /// The volumes to which the rights apply.
    pub(crate) fn access(&self) -> String {
        let text = match (self.role, &self.volume) {
            (Role::Admin | Role::Metad, _) => "everything",
            (Role::Agent, _) => "its backends",
            (Role::Client, None) if self.is_provisioner => "its volumes",
            (Role::Client, None) => "all volumes",
            (Role::Client, Some((_, name))) => name.as_deref().unwrap_or("a removed volume"),
        };
        text.to_owned()
    }

    /// One word for what the holder may do.
    pub(crate) fn name(&self) -> &'static str {
        match self.role {
            Role::Admin => "admin",
            Role::Metad => "metad",
            Role::Agent => "agent",
            Role::Client if self.is_provisioner => "provisioner",
            Role::Client if self.read_only => "read-only",
            Role::Client => "read-write",
        }
    }

    /// Adds the rights to a row of JSON.
    pub(crate) fn add_to(&self, mut row: Value) -> Value {
        row["rights"] = self.name().into();
        row["read_only"] = self.read_only.into();
        row["volume_id"] = json!(self.volume.as_ref().map(|(id, _)| id.to_string()));
        row["volume"] = json!(self.volume.as_ref().and_then(|(_, name)| name.as_ref()));
        row
    }
}
