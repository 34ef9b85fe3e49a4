//! The position of the metadata that a hosted disk keeps in its file `qsfs-position`.
//!
//! The leader seals and judges positions; the agent only stores and reports them. A position that is ahead of the
//! metadata shows that a system disk has gone back, and one that is behind shows that this disk has.
//!
//! Invariant: a position is replaced only by order of a leader that has judged it.

use crate::backends::notes::beside_marker;
use crate::scrub::presence::PresenceCheck;
use parking_lot::Mutex;
use qsfs_disk::atomic_file::{self, FileMode};
use qsfs_proto::internal::{DiskCheck, DiskWitness, POSITION_BYTES_MAX, PositionOrder};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::Notify;

const POSITION_FILE: &str = "qsfs-position";

/// The position of one disk.
pub(crate) struct DiskPosition {
    dir: PathBuf,
    known: Mutex<KnownPosition>,
    /// A newer order replaces one that still waits.
    order: Mutex<Option<PositionOrder>>,
    ordered: Notify,
}

#[derive(Default)]
struct KnownPosition {
    /// It is `None` while the disk is missing.
    witness: Option<DiskWitness>,
    /// Counts the changes of the disk, because another copy of it may come back.
    opening: u64,
}

impl DiskPosition {
    pub(crate) fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            known: Mutex::default(),
            order: Mutex::default(),
            ordered: Notify::new(),
        }
    }

    /// Reads the file of a disk that is being opened. Blocks on I/O.
    pub(crate) fn load(&self) {
        let mut bytes = [0; POSITION_BYTES_MAX];
        let file = File::open(self.dir.join(POSITION_FILE));
        // Without a position, the leader has the disk checked, which is all that damage can cost.
        let length = file.and_then(|file| file.read_at(&mut bytes, 0));
        let text = str::from_utf8(&bytes[..length.unwrap_or(0)]).unwrap_or_default();
        self.replace(Some(DiskWitness {
            position: text.lines().next().unwrap_or_default().trim().to_owned(),
            check: DiskCheck::Due,
        }));
    }

    /// Notes that the disk is gone.
    pub(crate) fn forget(&self) {
        self.replace(None);
    }

    fn replace(&self, witness: Option<DiskWitness>) {
        let mut known = self.known.lock();
        known.witness = witness;
        known.opening += 1;
    }

    /// What the disk remembers, if it is there. It reads no disk.
    pub(crate) fn witness(&self) -> Option<DiskWitness> {
        self.known.lock().witness.clone()
    }

    /// Passes an order to [`Self::follow_orders`].
    pub(crate) fn order(&self, order: PositionOrder) {
        *self.order.lock() = Some(order);
        self.ordered.notify_one();
    }

    /// Carries out the orders of the leader, and notifies `changed` after each. Runs until it is dropped.
    pub(crate) async fn follow_orders(self: Arc<Self>, check: PresenceCheck, changed: Arc<Notify>) {
        // The former task was dropped during a check, so the leader must order that again.
        if let Some(witness) = &mut self.known.lock().witness
            && witness.check == DiskCheck::Running
        {
            witness.check = DiskCheck::Due;
        }
        loop {
            self.ordered.notified().await;
            let order = self.order.lock().take();
            let Some((opening, order)) = order.and_then(|order| Some((self.begin(&order)?, order)))
            else {
                continue;
            };
            if order.check_first {
                check.report_missing(&order.check_only).await;
            }
            let own = Arc::clone(&self);
            if let Err(error) =
                tokio::task::spawn_blocking(move || own.finish(opening, order)).await
            {
                tracing::warn!(%error, "the position of a disk was not stored");
            }
            changed.notify_one();
        }
    }

    /// Returns the opening of the disk to which an order applies, unless the order is void.
    fn begin(&self, order: &PositionOrder) -> Option<u64> {
        let mut known = self.known.lock();
        let witness = known.witness.as_mut()?;
        let fits = order.position.len() <= POSITION_BYTES_MAX && !order.position.contains('\n');
        if witness.position != order.former || !fits {
            return None;
        }
        if order.check_first {
            witness.check = DiskCheck::Running;
        }
        Some(known.opening)
    }

    /// Stores the position of an order, unless the disk was exchanged meanwhile. Blocks on I/O.
    fn finish(&self, opening: u64, order: PositionOrder) {
        if self.known.lock().opening != opening {
            return;
        }
        if order.position != order.former
            && let Err(error) = beside_marker(&self.dir, |dir| write(dir, &order.position))
        {
            tracing::warn!(
                dir = %self.dir.display(), %error,
                "cannot write {POSITION_FILE}; the disk is checked for missing shards when it is next opened"
            );
        }
        let mut known = self.known.lock();
        if known.opening == opening {
            known.witness = Some(DiskWitness {
                position: order.position,
                check: DiskCheck::Done,
            });
        }
    }
}

/// The file has a fixed length and is overwritten in place, which costs one flush, and needs no room on a full disk.
fn write(dir: &Path, position: &str) -> io::Result<()> {
    let path = dir.join(POSITION_FILE);
    let line = format!("{position:POSITION_BYTES_MAX$}\n");
    match File::options().write(true).open(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(atomic_file::replace(
            &path,
            line.as_bytes(),
            FileMode::Private,
        )?),
        file => {
            let file = file?;
            file.write_all_at(line.as_bytes(), 0)?;
            file.sync_data()
        }
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::backends::hosted::MARKER_FILE;
    use qsfs_zstor::id::BackendId;

    fn order(former: &str, position: &str) -> PositionOrder {
        PositionOrder {
            backend: BackendId(1),
            former: former.to_owned(),
            position: position.to_owned(),
            check_first: false,
            check_only: Vec::new(),
        }
    }

    #[test]
    fn only_the_position_that_the_leader_has_judged_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(MARKER_FILE), "").unwrap();
        let disk = DiskPosition::new(dir.path());
        let stored = || {
            disk.load();
            disk.witness().unwrap().position
        };
        assert_eq!(disk.begin(&order("", "a")), None, "the disk is missing");
        assert_eq!(stored(), "");
        for (former, position) in [("", "a long one"), ("a long one", "b")] {
            let order = order(former, position);
            disk.finish(disk.begin(&order).unwrap(), order);
            assert_eq!(disk.witness().unwrap().check, DiskCheck::Done);
            assert_eq!(stored(), position);
        }
        assert_eq!(disk.begin(&order("a long one", "c")), None);
        let opening = disk.begin(&order("b", "c")).unwrap();
        disk.load();
        disk.finish(opening, order("b", "c"));
        assert_eq!(disk.witness().unwrap().check, DiskCheck::Due);
        assert_eq!(stored(), "b", "another copy of the disk may have come");
    }
}
