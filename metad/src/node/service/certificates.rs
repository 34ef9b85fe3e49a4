//! Certificates: renewal for callers, known expiry dates, and the renewal of this node's own certificate, which it
//! signs itself.

use super::Service;
use crate::state::kv::KvError;
use crate::state_machine::StateMachine;
use async_trait::async_trait;
use parking_lot::Mutex;
use qsfs_proto::api::{MetadError, Role};
use qsfs_proto::ca::CertificateAuthority;
use qsfs_proto::identity::{LiveIdentity, PeerIdentity, VolumeScope};
use qsfs_proto::renewal::{IdentityDir, Renewal, Signer};
use qsfs_proto::server::CallError;
use qsfs_zstor::id::MetadId;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of agents whose certificates are remembered; far more than a cluster has.
const AGENTS_MAX: usize = 16_384;

/// Advice for a metad whose certificate has expired, which happens only if it was not running.
const ADVICE: &str = "start this metad again (`systemctl restart qsfs-metad`, or `qsfs metad serve`); it then renews \
                      itself";

/// Expiry of the certificates that agents presented to this node, by `location/node`. Not replicated: agents connect to
/// the leader.
#[derive(Debug, Default)]
pub(crate) struct CertificateExpiries(Mutex<BTreeMap<String, u64>>);

impl CertificateExpiries {
    pub(super) fn record(&self, caller: &PeerIdentity, expires_ms: u64) {
        if caller.role != Role::Agent {
            return;
        }
        let mut shown = self.0.lock();
        if shown.len() < AGENTS_MAX || shown.contains_key(&caller.subject) {
            shown.insert(caller.subject.clone(), expires_ms);
        }
    }

    pub(super) fn expiry_of(&self, place: &str) -> Option<u64> {
        self.0.lock().get(place).copied()
    }
}

fn sign(
    authority: &CertificateAuthority,
    csr_pem: &str,
    who: (Role, &str),
    name: Option<&str>,
    life: Duration,
) -> Result<String, MetadError> {
    let signed = authority.sign_named(csr_pem, who, name, life);
    signed.map_err(|error| MetadError::Invalid(error.to_string()))
}

/// Signs a new certificate for the caller. Refuses a local admin, and an agent or volume that no longer exists.
pub(super) fn renew(
    service: &Service,
    caller: &PeerIdentity,
    name: Option<&str>,
    csr_pem: &str,
) -> Result<String, CallError> {
    let gone = |what: String| -> CallError {
        let text = format!("{what} does not exist any more: its certificate is not renewed");
        MetadError::Denied(text).into()
    };
    match caller.role {
        Role::Agent => {
            let place = caller.agent_place();
            let agents = service.read(|state| state.agents())?;
            let mut places = agents.into_iter().map(|agent| (agent.location, agent.node));
            if !places.any(|known| Some(known) == place) {
                return Err(gone(format!("agent {}", caller.subject)));
            }
        }
        Role::Client => {
            if let Some(VolumeScope::One(volume)) = caller.volume_scope()
                && service.read(|state| state.volume(volume))?.is_none()
            {
                return Err(gone(format!("volume {volume}")));
            }
        }
        Role::Admin if caller.is_local_admin() => {
            let text =
                "the certificate of a local admin is made for one command, and is not renewed";
            return Err(MetadError::Denied(text.into()).into());
        }
        Role::Admin => {}
        Role::Metad => return Err(MetadError::Denied("a metad renews itself".into()).into()),
    }
    let who = (caller.role, caller.subject.as_str());
    let life = service.certificate_life()?;
    Ok(sign(service.authority(), csr_pem, who, name, life)?)
}

/// Signs the node's own certificate, with the certificate authority's key that every metad has.
struct OwnAuthority {
    authority: CertificateAuthority,
    machine: StateMachine,
    id: MetadId,
}

#[async_trait]
impl Signer for OwnAuthority {
    async fn sign(&self, csr_pem: &str) -> Result<String, MetadError> {
        let found = self.machine.read(|state| {
            let members = state.members()?;
            Ok::<_, KvError>((members, state.certificate_life_ms()?))
        });
        let (members, life_ms) =
            found.map_err(|error| MetadError::Unreachable(error.to_string()))?;
        // A new node has no members in its state before it has caught up.
        if !members.is_empty() && !members.iter().any(|member| member.id == self.id) {
            let text = format!("metad {} was removed from the cluster", self.id);
            return Err(MetadError::Denied(text));
        }
        let life = Duration::from_millis(life_ms);
        sign(
            &self.authority,
            csr_pem,
            (Role::Metad, &self.id.to_string()),
            None,
            life,
        )
    }
}

/// The renewal of the node's own certificate, which is stored in `dir`.
pub(crate) fn own_renewal(
    live: &LiveIdentity,
    dir: PathBuf,
    authority: CertificateAuthority,
    (machine, id): (StateMachine, MetadId),
) -> Renewal {
    let signer = Arc::new(OwnAuthority {
        authority,
        machine,
        id,
    });
    Renewal::new(live.clone(), Arc::new(IdentityDir(dir)), signer, ADVICE)
}
