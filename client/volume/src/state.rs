//! Ownership of a state directory: the cluster and volume it belongs to, and the lock that lets only one mount use it.

use crate::error::MountError;
use crate::store::layout::StateDir;
use nix::fcntl::{Flock, FlockArg};
use qsfs_disk::atomic_file::{self, FileMode};
use qsfs_disk::media::{DiskMedia, is_unreadable};
use qsfs_disk::{repair_notes, spare};
use qsfs_proto::api::Volume;
use qsfs_zstor::id::{ClientId, ClusterId, Epoch, VolumeId, VolumeName};
use serde::{Deserialize, Serialize};
use std::fs::{DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Time to wait for the lock, because the process of a killed mount may need a moment to end.
const LOCK_WAIT: Duration = Duration::from_secs(3);
/// Pause between attempts to take the lock. The lock is polled because `flock` has no timeout.
const LOCK_LOOK: Duration = Duration::from_millis(50);

/// Contents of `client.toml`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClientFile {
    /// Id of this client, which holds the lease.
    client: String,
    /// Id of the cluster that the state directory belongs to.
    cluster: String,
    /// Id of the volume that the state directory belongs to.
    volume_id: String,
    /// Name of the volume when the file was written, for users.
    volume: String,
    /// Newest epoch at which the local state was complete. Records of later epochs come from other writers.
    epoch: u64,
    /// Time of the newest restore of the cluster from a backup, as of the last comparison of the local state with the
    /// cluster's records. The value 0 means no restore, and is not written to the file.
    #[serde(default, skip_serializing_if = "is_zero")]
    began_anew: u64,
}

const fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl ClientFile {
    /// Creates the contents for a new state directory.
    pub fn new(
        client: ClientId,
        cluster: ClusterId,
        volume_id: VolumeId,
        volume: &VolumeName,
    ) -> Self {
        Self {
            client: client.to_string(),
            cluster: cluster.to_string(),
            volume_id: volume_id.to_string(),
            volume: volume.to_string(),
            epoch: 0,
            began_anew: 0,
        }
    }

    /// Parses the id under which this client takes the lease. `path` names the file in the error if the id is
    /// malformed.
    pub fn client(&self, path: &Path) -> Result<ClientId, MountError> {
        self.client
            .parse()
            .map_err(|error: qsfs_zstor::id::IdError| malformed(path, &error.to_string()))
    }

    /// Returns the id of the volume that the state directory belongs to, if that is a different volume with the same
    /// name as `volume`.
    pub fn namesake(&self, volume: &Volume) -> Option<VolumeId> {
        let known = self.volume_id.parse().ok()?;
        (self.volume == volume.name.as_str() && known != volume.id).then_some(known)
    }

    /// Returns whether the state directory belongs to this volume.
    pub fn is_of(&self, volume: VolumeId) -> bool {
        self.volume_id == volume.to_string()
    }

    /// Returns whether the volume had this name when it was last mounted here.
    pub(crate) fn has_name(&self, name: &VolumeName) -> bool {
        self.volume == name.as_str()
    }

    /// Returns the name that the volume had when it was last opened with this directory.
    #[doc(hidden)]
    pub fn volume_name(&self) -> Option<VolumeName> {
        self.volume.parse().ok()
    }

    /// Notes the present name of the volume.
    pub(crate) fn set_name(&mut self, name: &VolumeName) {
        self.volume = name.to_string();
    }

    /// Id of the cluster.
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// Newest epoch at which the local state was complete.
    pub const fn epoch(&self) -> Epoch {
        Epoch(self.epoch)
    }

    /// Sets the newest epoch at which the local state was complete.
    pub const fn set_epoch(&mut self, epoch: Epoch) {
        self.epoch = epoch.0;
    }

    /// Returns the time of the newest restore of the cluster from a backup, as of the last comparison of the local
    /// state with the cluster's records. Returns 0 if there was no restore.
    pub const fn began_anew(&self) -> u64 {
        self.began_anew
    }

    /// Records that the local state was compared with the records of a cluster restored at this time.
    pub const fn set_began_anew(&mut self, began_anew: u64) {
        self.began_anew = began_anew;
    }

    /// Corrects an id that differs from the expected one in a single digit. Ids are random, so that is damage, and not
    /// another cluster or volume.
    pub(crate) fn correct_ids(&mut self, dir: &StateDir, cluster: ClusterId, volume: VolumeId) {
        for (found, wanted) in [
            (&mut self.cluster, cluster.to_string()),
            (&mut self.volume_id, volume.to_string()),
        ] {
            let differing = found
                .bytes()
                .zip(wanted.bytes())
                .filter(|(one, other)| one != other);
            if found.len() == wanted.len() && differing.count() == 1 {
                *found = wanted;
                repair_notes::note(&DiskMedia, &dir.client_file(), "an id in it was corrected");
            }
        }
    }

    /// Fails if the state directory belongs to another cluster or volume.
    pub fn check(
        &self,
        dir: &StateDir,
        cluster: ClusterId,
        volume: VolumeId,
    ) -> Result<(), MountError> {
        let wanted = [
            ("cluster", &self.cluster, cluster.to_string()),
            ("volume", &self.volume_id, volume.to_string()),
        ];
        for (what, found, wanted) in wanted {
            if *found != wanted {
                let path = dir.root().to_owned();
                return Err(MountError::Foreign {
                    path,
                    what,
                    found: found.clone(),
                    wanted,
                });
            }
        }
        Ok(())
    }

    /// Reads the file; `None` if it does not exist.
    pub fn load(dir: &StateDir) -> Result<Option<Self>, MountError> {
        let path = dir.client_file();
        let is_usable = |text: &str| {
            toml::from_str::<Self>(text).is_ok_and(|file| {
                file.client.parse::<ClientId>().is_ok()
                    && file.cluster.parse::<ClusterId>().is_ok()
                    && file.volume_id.parse::<VolumeId>().is_ok()
            })
        };
        match spare::read_to_string(&path, is_usable) {
            Ok(text) => toml::from_str(&text)
                .map(Some)
                .map_err(|error| malformed(&path, error.message())),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error)
                if error.kind() == std::io::ErrorKind::InvalidData || is_unreadable(&error) =>
            {
                Err(malformed(&path, &error.to_string()))
            }
            Err(error) => Err(io("read", &path, &error)),
        }
    }

    /// Writes the file atomically and durably.
    pub fn save(&self, dir: &StateDir) -> Result<(), MountError> {
        let path = dir.client_file();
        let text =
            toml::to_string_pretty(self).map_err(|error| malformed(&path, &error.to_string()))?;
        atomic_file::replace(&path, text.as_bytes(), FileMode::Umask)
            .map_err(|error| io("write", &path, &error.source))?;
        spare::update(&path);
        Ok(())
    }
}

/// Moves everything that belongs to a deleted volume into a subdirectory and returns its path. The key is moved last,
/// because the other files can only be read with it.
pub fn set_aside_deleted(dir: &StateDir, volume: VolumeId) -> Result<PathBuf, MountError> {
    let target = dir.root().join(format!("deleted-{volume}"));
    let failed = |error: std::io::Error| io("move the contents of", dir.root(), &error);
    match std::fs::create_dir(&target) {
        Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => {
            return Err(failed(error));
        }
        _ => {}
    }
    let old = [
        dir.datafiles(),
        dir.synced_point(),
        dir.root().join(crate::store::saved_records::FILE),
        dir.pins(),
        dir.names(),
        dir.aside(),
        dir.exported(),
        dir.kit(),
        dir.client_file(),
    ];
    for from in old {
        let name = from.file_name().unwrap_or_default();
        match std::fs::rename(&from, target.join(name)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(failed(error));
            }
            _ => {}
        }
    }
    spare::update(&dir.client_file());
    Ok(target)
}

/// Says how to go on with a state directory that is damaged beyond repair.
pub(crate) fn way_on(root: Option<&Path>) -> String {
    format!(
        "Restore the file if you can. Otherwise stop the mount, and run `qsfs cache set-aside --state-dir {} --apply`. \
         The next mount then has all that has reached the cluster, and keeps the unpushed changes for an export",
        root.unwrap_or(Path::new(".")).display()
    )
}

fn malformed(path: &Path, reason: &str) -> MountError {
    MountError::StateFile {
        step: "parse",
        path: path.to_owned(),
        reason: format!("{reason}. {}", way_on(path.parent())),
    }
}

pub(crate) fn io(step: &'static str, path: &Path, error: &std::io::Error) -> MountError {
    MountError::StateFile {
        step,
        path: path.to_owned(),
        reason: error.to_string(),
    }
}

/// Lock of a state directory, held while it is mounted.
#[derive(Debug)]
pub struct StateLock {
    _owner: qsfs_disk::internal::OwnerGuard,
    lock: Flock<File>,
}

impl StateLock {
    /// Returns a descriptor that keeps the directory locked when this process ends.
    pub(crate) fn share(&self) -> std::io::Result<File> {
        File::try_clone(&self.lock)
    }

    /// Takes the lock that another process has shared.
    pub(crate) fn inherit(dir: &StateDir, shared: &File) -> Result<Self, MountError> {
        let file = shared.try_clone();
        lock_file(dir, file.map_err(|error| io("open", &dir.lock(), &error))?)
    }
}

/// Creates the directory with mode 0700 if needed, and locks it. Blocks for a few seconds if another process holds the
/// lock.
pub fn lock(dir: &StateDir) -> Result<StateLock, MountError> {
    let root = dir.root();
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(root)
        .map_err(|error| io("create", root, &error))?;
    let path = dir.lock();
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path);
    let file = file.map_err(|error| io("open", &path, &error))?;
    lock_file(dir, file)
}

fn lock_file(dir: &StateDir, mut file: File) -> Result<StateLock, MountError> {
    let deadline = Instant::now() + LOCK_WAIT;
    loop {
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => {
                return Ok(StateLock {
                    _owner: qsfs_disk::internal::OwnerGuard::beside(&dir.lock()),
                    lock,
                });
            }
            Err((same, nix::errno::Errno::EWOULDBLOCK)) if Instant::now() < deadline => {
                file = same;
                std::thread::sleep(LOCK_LOOK);
            }
            Err((_, nix::errno::Errno::EWOULDBLOCK)) => {
                return Err(MountError::StateDirBusy(dir.root().to_owned()));
            }
            Err((_, errno)) => return Err(io("lock", &dir.lock(), &errno.into())),
        }
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;

    /// One flipped bit in an id got the advice to choose another state directory, which left the unpushed work behind.
    #[test]
    fn an_id_with_one_wrong_digit_is_corrected_and_a_foreign_id_is_not() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::new(temp.path());
        let cluster = ClusterId::from_bytes([1; 16]);
        let volume = VolumeId::from_bytes([2; 16]);
        let client = ClientId::from_bytes([3; 16]);
        let mut file = ClientFile::new(client, cluster, volume, &"v".parse().unwrap());
        file.cluster.replace_range(..1, "4");
        file.correct_ids(&dir, cluster, volume);
        file.check(&dir, cluster, volume).unwrap();
        let other = VolumeId::from_bytes([6; 16]);
        file.correct_ids(&dir, cluster, other);
        file.check(&dir, cluster, other).unwrap_err();
    }

    #[test]
    fn a_second_mount_and_a_foreign_volume_are_refused() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::new(temp.path().join("state"));
        let held = lock(&dir).unwrap();
        assert!(matches!(lock(&dir), Err(MountError::StateDirBusy(_))));
        drop(held);
        drop(lock(&dir).unwrap());
        assert_eq!(ClientFile::load(&dir).unwrap(), None);
        let (cluster, volume) = (
            ClusterId::from_bytes([1; 16]),
            VolumeId::from_bytes([2; 16]),
        );
        let mut file = ClientFile::new(
            ClientId::from_bytes([3; 16]),
            cluster,
            volume,
            &"v".parse().unwrap(),
        );
        file.set_epoch(Epoch(7));
        file.save(&dir).unwrap();
        let loaded = ClientFile::load(&dir).unwrap().unwrap();
        assert_eq!(
            (loaded.epoch(), loaded.client(&dir.client_file()).unwrap()),
            (Epoch(7), ClientId::from_bytes([3; 16]))
        );
        loaded.check(&dir, cluster, volume).unwrap();
        assert!(
            loaded
                .check(&dir, cluster, VolumeId::from_bytes([9; 16]))
                .is_err()
        );
    }
}
