//! Copies files in batches for which the volume has room, and removes the originals of each batch when it is stored.

use super::copied::{Copied, MovedName};
use super::destination::Destination;
use super::kept::Kept;
use super::ledger::MoveLedger;
use super::reporter::MoveReporter;
use super::usage::FileUsers;
use anyhow::Context as _;
use qsfs_admin::units;
use qsfs_admin::write_back::{CommandDeadline, write_back};
use qsfs_proto::api::Verdict;
use qsfs_volume::control::{self, Client, ControlError, MountLocation, requests};
use qsfs_volume::internal::ALLOW_DEGRADED_ADVICE;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// Limits on a batch. An interruption repeats at most the reading of this much.
const BATCH_BYTES_MAX: u64 = 4 << 30;
const BATCH_FILES_MAX: usize = 10_000;
const BATCH_PATHS_BYTES_MAX: usize = 8 << 20;
/// Time after which the mount certainly knows of the space that removed originals have freed.
const FREE_SPACE_DELAY: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Files that are read back at once. Each small file would otherwise wait for the network alone.
const READERS: usize = 8;

/// Fails if the volume was unmounted, so that copies would go to the disk below its mount point.
fn check_mounted(mount: &MountLocation) -> anyhow::Result<()> {
    let is_mounted = control::find(&mount.root).is_ok_and(|found| found.socket == mount.socket);
    anyhow::ensure!(
        is_mounted,
        "{} is not mounted any more",
        mount.root.display()
    );
    Ok(())
}

/// The mount takes every caller for `qsfs sync`, and advises an option that a move does not have.
fn without_advice_for_sync(mut error: ControlError) -> ControlError {
    if let ControlError::Refused { text, .. } = &mut error
        && let Some(advice) = text.find(ALLOW_DEGRADED_ADVICE)
    {
        text.truncate(advice);
    }
    error
}

/// Waits until all copies are stored at full policy, and drops what this machine has cached of them. Returns
/// whether the volume has damaged datafiles, for which neither holds.
pub(super) fn store(mount: &MountLocation, reporter: &dyn MoveReporter) -> anyhow::Result<bool> {
    check_mounted(mount)?;
    let client = Client::new(mount.socket.clone());
    let sync = requests::Sync {
        timeout_ms: None,
        allow_degraded: false,
    };
    Handle::current().block_on(async {
        write_back(mount, CommandDeadline::new(None)).await?;
        let synced = client
            .call_with_progress(sync, |step| reporter.storing(Some(&step)))
            .await;
        reporter.storing(None);
        let has_damage = match synced {
            Err(ControlError::Refused { code, .. }) if code == control::DAMAGED => true,
            synced => synced.map(|_| false).map_err(without_advice_for_sync)?,
        };
        if let Some(kept) = client.call(requests::Evict).await?.kept_in_doubt()
            && !has_damage
        {
            anyhow::bail!(
                "cannot read back from the backends, so the originals stay; kept: {kept}"
            );
        }
        Ok(has_damage)
    })
}

/// Whether all shards of a copy are available, and this machine has cached nothing of it.
async fn is_clear_of_damage(mount: &MountLocation, copy: &Path) -> anyhow::Result<bool> {
    let client = Client::new(mount.socket.clone());
    let path = copy.strip_prefix(&mount.root)?.to_owned();
    let local = client
        .call(requests::LocalParts { path: path.clone() })
        .await?;
    let datafiles = client.call(requests::Info { path }).await?.datafiles;
    let mut shards = datafiles.iter().flat_map(|datafile| &datafile.shards);
    Ok(local.iter().all(|part| part.local_bytes == 0)
        && datafiles.iter().all(|datafile| datafile.committed)
        && shards.all(|shard| shard.state == "stored" && shard.verdict == Verdict::Up.as_str()))
}

/// The files that have copies, and whose originals still exist.
pub(super) struct MoveBatch<'a> {
    mount: &'a MountLocation,
    destination: &'a Destination,
    ledger: &'a MoveLedger<'a>,
    users: &'a FileUsers,
    files: Vec<Copied>,
    paths_bytes: usize,
    /// Bytes that may still be copied before the batch must be finished.
    room_bytes: u64,
    /// When originals were last removed. That may have been just before this run.
    freed: Instant,
}

impl<'a> MoveBatch<'a> {
    pub(super) fn new(
        mount: &'a MountLocation,
        destination: &'a Destination,
        ledger: &'a MoveLedger<'a>,
        users: &'a FileUsers,
    ) -> Self {
        Self {
            mount,
            destination,
            ledger,
            users,
            files: Vec::new(),
            paths_bytes: 0,
            room_bytes: 0,
            freed: Instant::now(),
        }
    }

    /// Adds a file with all its hard links. It fails only if the whole move must stop.
    pub(super) fn add(
        &mut self,
        mut names: Vec<MovedName>,
        original: Metadata,
    ) -> anyhow::Result<()> {
        if let Err(why) = self.users.check_idle(&names[0].from, &original) {
            return self.ledger.leave_file(&names, &why);
        }
        let taken = names
            .iter()
            .position(|name| name.to.symlink_metadata().is_ok());
        let copied = if let Some(taken) = taken {
            names.swap(0, taken);
            Copied::adopt(&names, original, self.destination)
        } else {
            let created = self
                .make_room(&original)?
                .and_then(|()| Copied::create(&names, original, self.destination));
            if created.is_err() {
                self.room_bytes = 0;
            }
            created
        };
        match copied {
            Ok(file) => {
                self.paths_bytes += names.iter().map(MovedName::memory_bytes).sum::<usize>();
                self.files.push(file);
            }
            Err(why) => {
                check_mounted(self.mount)?;
                self.ledger.leave_file(&names, &why)?;
            }
        }
        if self.files.len() >= BATCH_FILES_MAX || self.paths_bytes >= BATCH_PATHS_BYTES_MAX {
            self.finish_with_progress()?;
        }
        Ok(())
    }

    /// Reserves the space for a copy. The inner error concerns only this file.
    fn make_room(&mut self, original: &Metadata) -> anyhow::Result<Result<(), Kept>> {
        let bytes = original.size().min(original.blocks() * 512);
        if bytes > self.room_bytes {
            self.finish_with_progress()?;
            let free_bytes = self.wait_for_room(bytes)?;
            if free_bytes < bytes {
                return Ok(Err(Kept::NoRoom { bytes, free_bytes }));
            }
            // The other half is for the tail and the journal, and for whoever else writes.
            self.room_bytes = (free_bytes / 2).min(BATCH_BYTES_MAX);
        }
        self.room_bytes = self.room_bytes.saturating_sub(bytes);
        Ok(Ok(()))
    }

    /// Returns the free bytes of the volume, as soon as there are enough or no more are to be expected.
    fn wait_for_room(&self, bytes: u64) -> anyhow::Result<u64> {
        loop {
            let found = nix::sys::statvfs::statvfs(&self.mount.root)
                .context("asking for the free space")?;
            let free_bytes = found.blocks_available() * found.fragment_size();
            if free_bytes >= bytes || self.freed.elapsed() > FREE_SPACE_DELAY {
                return Ok(free_bytes);
            }
            std::thread::sleep(LOOK_EVERY);
        }
    }

    fn finish_with_progress(&mut self) -> anyhow::Result<()> {
        if !self.files.is_empty() {
            self.finish()?;
            let moved = units::bytes(self.ledger.totals().moved_bytes);
            self.ledger
                .reporter
                .notice(&format!("{moved} are moved so far"));
        }
        Ok(())
    }

    /// Stores the copies, reads them back, and removes each original whose copy is equal.
    pub(super) fn finish(&mut self) -> anyhow::Result<()> {
        if self.files.is_empty() {
            return Ok(());
        }
        if store(self.mount, self.ledger.reporter)? {
            for file in std::mem::take(&mut self.files) {
                match Handle::current().block_on(is_clear_of_damage(self.mount, &file.names[0].to))
                {
                    Ok(true) => self.files.push(file),
                    Ok(false) | Err(_) => self.ledger.leave_file(&file.names, &Kept::NearDamage)?,
                }
            }
        }
        self.users.forget_search();
        let files = std::mem::take(&mut self.files);
        self.paths_bytes = 0;
        let results = remove_originals(&files, self.users, self.destination);
        for (file, removed) in files.iter().zip(results) {
            match removed {
                Ok(()) => {
                    self.ledger
                        .count_moved(file.names.len(), file.original.size());
                    self.freed = Instant::now();
                }
                Err(Kept::Stopped) => {}
                Err(why) => self.ledger.leave_file(&file.names, &why)?,
            }
        }
        if let Some(MovedName { from, to }) = survivor(self.users) {
            anyhow::bail!(
                "{} was moved to {}, but a container or program that this command cannot see still uses the removed \
                 original. What it saves there from now on is lost. Stop it now, and give it the new path",
                from.display(),
                to.display()
            );
        }
        Ok(())
    }
}

fn survivor(users: &FileUsers) -> Option<&MovedName> {
    users.removals.as_ref()?.survivor()
}

fn remove_originals(
    files: &[Copied],
    users: &FileUsers,
    destination: &Destination,
) -> Vec<Result<(), Kept>> {
    let results: Vec<OnceLock<Result<(), Kept>>> = files.iter().map(|_| OnceLock::new()).collect();
    let next = AtomicUsize::new(0);
    std::thread::scope(|threads| {
        for _ in 0..READERS {
            threads.spawn(|| {
                loop {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    let Some(file) = files.get(index) else { break };
                    results[index].get_or_init(|| match survivor(users) {
                        Some(_) => Err(Kept::Stopped),
                        None => file.remove_original(users, destination),
                    });
                }
            });
        }
    });
    results
        .into_iter()
        .map(|result| result.into_inner().expect("every file was compared"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use qsfs_volume::session::SyncError;

    #[test]
    fn a_move_does_not_advise_an_option_of_sync() {
        let present = SyncError::BelowPolicy {
            datafiles: 2,
            missing: "a disk".into(),
        };
        let released = "when that is possible. With --allow-degraded this counts as success";
        for text in [present.to_string(), released.to_owned()] {
            let refused = ControlError::Refused {
                code: "POLICY".into(),
                text,
                exit_code: present.kind().exit_code(),
            };
            let shown = without_advice_for_sync(refused).to_string();
            assert!(shown.ends_with("when that is possible"), "{shown}");
        }
    }
}
