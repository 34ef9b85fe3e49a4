//! The client certificate of a mount: which one is used, what it permits, and its renewal.
//!
//! The renewed certificate is stored in the cluster file that it came from, or, without one, in the state directory's
//! copy of the recovery kit. The kit that the user keeps elsewhere is never written.

use crate::error::MountError;
use crate::kit::RecoveryKit;
use parking_lot::Mutex;
use qsfs_proto::api::MetadError;
use qsfs_proto::identity::{Identity, VolumeScope};
use qsfs_proto::renewal::{IdentityStore, RenewalError};
use std::path::PathBuf;
use std::time::SystemTime;

/// Advice for an expired certificate.
pub(crate) const ADVICE: &str = "create a token (`qsfs token create --role client`), then run \
    `qsfs certificate renew --token-file FILE` or, without a cluster file, `qsfs client join --token-file FILE`; \
    the volume key in a recovery kit remains valid";

/// Refuses an expired identity, which metad and the agents would refuse anyway.
pub fn check(identity: &Identity) -> Result<(), MountError> {
    let checked = identity.check_not_ended(qsfs_proto::clock::now_ms(), ADVICE);
    checked.map_err(|error| MountError::Identity(error.to_string()))
}

/// Whether the certificate of the kit must be used, because `identity` is limited to another volume of its cluster, or
/// is of an authority that was replaced.
pub fn needs_kit(kit: &RecoveryKit, identity: &Identity) -> bool {
    let is_for_other_volume = identity.cluster() == kit.cluster
        && matches!(identity.peer().volume_scope(), Some(VolumeScope::One(own)) if own != kit.volume_id);
    is_for_other_volume || kit.identity.has_newer_authority_than(identity)
}

/// Refuses to write with a read-only kit or a read-only identity. The kit counts even beside a cluster file that may
/// write, because whoever gives that kit means to read.
pub fn check_may_write(kit: &RecoveryKit, identity: &Identity) -> Result<(), MountError> {
    let text = if kit.identity.peer().is_read_only() {
        "the recovery kit is read-only; mount with `-o ro`, or give a kit that may write with --kit FILE"
    } else if identity.peer().is_read_only() {
        "the certificate of the cluster file is read-only; mount with `-o ro`, or join with a token that may write"
    } else {
        return Ok(());
    };
    Err(MountError::Metad {
        step: "open the volume for writing",
        reason: MetadError::Denied(text.into()),
    })
}

/// The copy of the recovery kit in a state directory. Only the mount that holds the directory's lock writes it.
pub(crate) struct KitIdentityStore {
    copy: PathBuf,
    /// The kit that the user has named. Replacing that file makes the mount follow a new authority.
    given: Option<PathBuf>,
    given_mtime: Mutex<Option<SystemTime>>,
}

impl KitIdentityStore {
    pub(crate) fn new(copy: PathBuf, given: Option<PathBuf>) -> Self {
        Self {
            copy,
            given,
            given_mtime: Mutex::default(),
        }
    }

    /// Reads the given kit if it has changed. A pipe is never opened again, because that could wait forever.
    fn changed_identity(&self) -> Option<Identity> {
        let path = self.given.as_deref().filter(|path| path.is_file())?;
        let mtime = path.metadata().ok()?.modified().ok();
        let mut known = self.given_mtime.lock();
        let (kit, _) = (*known != mtime).then(|| RecoveryKit::load_checked(path).ok())??;
        *known = mtime;
        Some(kit.identity)
    }
}

fn failed(error: crate::kit::KitError) -> RenewalError {
    RenewalError::Home(Box::new(error))
}

impl IdentityStore for KitIdentityStore {
    fn load(&self) -> Result<Identity, RenewalError> {
        let kept = RecoveryKit::load(&self.copy).map_err(failed)?.identity;
        match self.changed_identity() {
            Some(given) if given.has_newer_authority_than(&kept) && given.peer() == kept.peer() => {
                self.keep(&given)
            }
            _ => Ok(kept),
        }
    }

    fn keep(&self, identity: &Identity) -> Result<Identity, RenewalError> {
        let kit = RecoveryKit::load(&self.copy).map_err(failed)?;
        if kit.identity.supersedes(identity) {
            return Ok(kit.identity);
        }
        let renewed = RecoveryKit {
            identity: identity.clone(),
            ..kit
        };
        renewed.save(&self.copy).map_err(failed)?;
        Ok(renewed.identity)
    }
}
