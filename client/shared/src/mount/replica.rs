//! What a mount knows of the operations that are not settled, or not applied to its replica yet.

use super::SharedMount;
use crate::blocking;
use bytes::Bytes;
use qsfs_fs::filesystem::FileSystem;
use qsfs_fs::namespace::{Action, Ino, Operation};
use qsfs_zstor::id::DatafileId;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

/// The limit on the records that wait to be applied. The oldest are dropped, because the tail has them too.
const WAITING_BYTES_MAX: usize = 64 << 20;
/// With more unsettled subjects than this, every call waits for all operations.
const SUBJECTS_MAX: usize = 1 << 17;
/// The number of the newest datafiles for which a read asks the leader first.
const FRESH_DATAFILES_MAX: usize = 256;
/// Pause after a record could not be applied.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The status shows a problem when no operation has become visible for this long, although some wait.
const STALL_SHOWN_AFTER: Duration = Duration::from_secs(20);

/// Something that a call reads and that an operation may change.
#[derive(Debug, Clone, Copy, Hash)]
pub enum Subject<'a> {
    /// A name in a directory.
    Name(Ino, &'a [u8]),
    /// The list of the names in a directory.
    Listing(Ino),
    /// The attributes and the contents of a file.
    File(Ino),
    /// All names and files.
    Everything,
    /// Whether a mount owns this inode. Each read of the inode depends on that.
    Owner(Ino),
    /// Which mounts are members of the volume, and which have expired.
    Members,
}

impl<'a> Subject<'a> {
    pub(super) const fn ino(self) -> Option<Ino> {
        match self {
            Self::Name(ino, _) | Self::Listing(ino) | Self::File(ino) | Self::Owner(ino) => {
                Some(ino)
            }
            Self::Everything | Self::Members => None,
        }
    }

    /// Returns what an action changes, unless it can change anything.
    pub(super) fn changed_by(action: &'a Action) -> impl Iterator<Item = Self> {
        let (names, other) = match action {
            Action::Create { parent, name, .. }
            | Action::Unlink { parent, name, .. }
            | Action::Rmdir { parent, name } => ([Some((parent, name)), None], None),
            Action::Link { ino, parent, name } => {
                ([Some((parent, name)), None], Some(Self::File(*ino)))
            }
            Action::Rename {
                parent,
                name,
                new_parent,
                new_name,
                ..
            } => ([Some((parent, name)), Some((new_parent, new_name))], None),
            Action::SetAttr { ino, .. }
            | Action::Write { ino, .. }
            | Action::Punch { ino, .. }
            | Action::SetXattr { ino, .. }
            | Action::RemoveXattr { ino, .. }
            | Action::SetFlags { ino, .. }
            | Action::Share { to: ino, .. } => ([None; 2], Some(Self::File(*ino))),
            Action::OwnTree { root, .. } | Action::ReleaseTree { root } => {
                ([None; 2], Some(Self::Owner(*root)))
            }
            Action::SetMember { .. } => ([None; 2], Some(Self::Members)),
            // These can change anything, or nothing that a program can look up.
            Action::CreateSnapshot { .. }
            | Action::RemoveSnapshot { .. }
            | Action::SetSnapshotDirectory { .. }
            | Action::BeginRestore { .. }
            | Action::ContinueRestore
            | Action::RestartRestore
            | Action::Reap { .. }
            | Action::Released { .. }
            | Action::Relocate { .. }
            | Action::JoinExtents { .. }
            | Action::MarkLost { .. }
            | Action::PruneSnapshot { .. }
            | Action::SetKeepRule { .. }
            | Action::HoldSnapshot { .. }
            | Action::SetQuota { .. }
            | Action::JoinQuota { .. }
            | Action::LeaveQuota { .. }
            | Action::BeginTerm { .. }
            | Action::NoteResult { .. } => ([None; 2], None),
        };
        let names = names.into_iter().flatten();
        let of_names =
            names.flat_map(|(parent, name)| [Self::Name(*parent, name), Self::Listing(*parent)]);
        of_names.chain(other)
    }

    /// Two subjects with the same hash only make a call wait without need.
    pub(super) fn hashed(self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.hash(&mut hasher);
        hasher.finish()
    }
}

#[derive(Debug, Default)]
pub(super) struct Replica {
    /// The last settled operation.
    pub(super) settled: u64,
    /// The last operation that was settled and applied when this mount last looked.
    visible: u64,
    /// Since when a call has waited without any operation becoming visible.
    stalled_since: Option<Duration>,
    /// Every call waits until this operation is visible, because it is not known what the operations up to it change.
    pub(super) floor: u64,
    /// The last operation that changes each subject, by the hash of the subject. Only operations that are not visible
    /// are listed.
    subjects: HashMap<u64, u64>,
    /// The same entries, as sequence number and hash, in the order in which they were added.
    order: VecDeque<(u64, u64)>,
    /// The records from the leader that are not applied.
    waiting: BTreeMap<u64, Bytes>,
    waiting_bytes: usize,
    /// Datafiles to which new records refer, and which may not be committed.
    pub(super) fresh: BTreeSet<DatafileId>,
}

impl Replica {
    /// Forgets the operations that are not settled, because a new leader may not have them.
    pub(super) fn forget_unsettled(&mut self) {
        self.waiting.split_off(&(self.settled + 1));
        self.waiting_bytes = self.waiting.values().map(Bytes::len).sum();
        self.subjects.clear();
        self.order.clear();
        self.floor = 0;
    }

    /// Notes what an operation changes.
    pub(super) fn note_unsettled(&mut self, operation: &Operation) {
        let sequence = operation.sequence;
        if sequence <= self.settled.min(self.floor.max(self.visible)) {
            return;
        }
        for action in operation.actions() {
            for subject in Subject::changed_by(action) {
                self.note(subject, sequence);
            }
            if matches!(
                action,
                Action::CreateSnapshot { .. }
                    | Action::RemoveSnapshot { .. }
                    | Action::SetSnapshotDirectory { .. }
                    | Action::BeginRestore { .. }
                    | Action::ContinueRestore
                    | Action::RestartRestore
            ) {
                self.floor = self.floor.max(sequence);
            }
        }
    }

    fn note(&mut self, subject: Subject<'_>, sequence: u64) {
        if self.order.len() >= SUBJECTS_MAX {
            self.floor = self
                .subjects
                .drain()
                .map(|(_, last)| last)
                .fold(self.floor, u64::max);
            self.order.clear();
        }
        let hash = subject.hashed();
        let last = self.subjects.entry(hash).or_default();
        if sequence > *last {
            *last = sequence;
            self.order.push_back((sequence, hash));
        }
    }

    /// Returns the operation that must be visible before the subject may be read.
    pub(super) fn last_change(&self, subject: Subject<'_>) -> u64 {
        let last = match subject {
            Subject::Everything => self.subjects.values().max(),
            _ => self.subjects.get(&subject.hashed()),
        };
        last.map_or(self.floor, |last| self.floor.max(*last))
    }

    /// Keeps a record of the leader until it is settled.
    pub(super) fn receive(&mut self, operation: &Operation, record: Bytes) {
        self.note_unsettled(operation);
        let extents = operation.all_extents();
        self.fresh
            .extend(extents.iter().map(|extent| extent.datafile));
        while self.fresh.len() > FRESH_DATAFILES_MAX {
            self.fresh.pop_first();
        }
        self.waiting_bytes += record.len();
        let replaced = self.waiting.insert(operation.sequence, record);
        self.waiting_bytes -= replaced.map_or(0, |record| record.len());
        while self.waiting_bytes > WAITING_BYTES_MAX {
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        self.waiting_bytes -= self
            .waiting
            .pop_first()
            .map_or(0, |(_, record)| record.len());
    }

    pub(super) fn note_settled(&mut self, sequence: u64) {
        self.settled = self.settled.max(sequence);
    }

    /// Returns the last operation that is both settled and applied, and forgets the operations up to it.
    pub(super) fn visible(&mut self, applied: u64) -> u64 {
        let visible = self.settled.min(applied);
        if std::mem::replace(&mut self.visible, visible) != visible {
            self.stalled_since = None;
        }
        while let Some((sequence, hash)) = self
            .order
            .pop_front_if(|(sequence, _)| *sequence <= visible)
        {
            if self.subjects.get(&hash) == Some(&sequence) {
                self.subjects.remove(&hash);
            }
        }
        while self
            .waiting
            .first_key_value()
            .is_some_and(|(first, _)| *first <= applied)
        {
            self.drop_oldest();
        }
        visible
    }

    /// Notes that a call waits for an operation, and returns for how long no operation has become visible.
    pub(super) fn note_waiting(&mut self, now: Duration) -> Duration {
        now.saturating_sub(*self.stalled_since.get_or_insert(now))
    }

    /// Describes why calls wait, if they have done so for long.
    pub(super) fn stall(&self, now: Duration) -> Option<String> {
        let since = self
            .stalled_since
            .filter(|since| now > *since + STALL_SHOWN_AFTER)?;
        let cause = match self.settled > self.visible {
            true => "this mount cannot read the changes that it has missed",
            false => "the leading mount cannot store its changes in the tail",
        };
        Some(format!("for {} s, {cause}", (now - since).as_secs()))
    }
}

impl SharedMount {
    /// Applies the records of the leader when they are settled. Runs until the future is dropped.
    pub(super) async fn apply_settled(&self, filesystem: &FileSystem) {
        let namespace = filesystem.namespace();
        let next = || {
            let replica = &mut self.state.lock().replica;
            let visible = replica.visible(namespace.applied_sequence());
            let record = replica.waiting.get(&(visible + 1)).cloned();
            (visible < replica.settled).then_some((visible + 1, record))
        };
        loop {
            match next() {
                None => self.settled.notified().await,
                Some((sequence, record)) => {
                    // A record that is missing here is applied by the host, which follows the tail.
                    match record
                        .is_some_and(|record| blocking(|| self.host.apply(sequence, record)))
                    {
                        true => tokio::task::coop::consume_budget().await,
                        false => tokio::time::sleep(RETRY_PAUSE).await,
                    }
                    self.changed.notify_waiters();
                }
            }
        }
    }
}
