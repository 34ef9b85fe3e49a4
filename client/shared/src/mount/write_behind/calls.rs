//! Answers the calls of programs in the trees that this mount owns.

use super::Stage;
use super::ownership::CACHE_TIME;
use super::parcel::announcement;
use crate::blocking;
use crate::change::Change;
use crate::error::SharedError;
use crate::host::AtRiskLimit;
use crate::mount::calls::PreparedCall;
use crate::mount::catching_up::Need;
use crate::mount::contact::View;
use crate::mount::link::Link;
use crate::mount::programs::calling_thread;
use crate::mount::space_waits::Waiter;
use crate::mount::{FileHandle, Result, SharedMount, Subject, WriteMode};
use crate::protocol::Call;
use crate::seeded_bugs::SeededBug;
use qsfs_fs::filesystem::{AttributeChange, Caller, FileSystem, FsError};
use qsfs_fs::internal::Owners;
use qsfs_fs::namespace::{Ino, Operation, Time};
use qsfs_fs::store_api::Store as _;
use std::sync::Arc;
use std::time::Duration;

/// The limits of the queue are looked at after this many bytes at most.
const ALLOWANCE_BYTES_MAX: u64 = 4 << 20;
/// An operation counts as this many bytes, besides its data.
const OPERATION_BYTES: u64 = 1 << 10;
/// The limit on the memory for queued operations: about 100,000 small files.
const MEMORY_BYTES_MAX: u64 = 64 << 20;
/// The limit on the queued data, whatever the link carries.
const QUEUED_BYTES_MAX: u64 = 8 << 30;
/// The rate that is assumed before one is measured: 2 Mbit/s, the slowest link that is supported.
const SLOWEST_BYTES_PER_S: u64 = 250_000;
/// The limits of the inode numbers that a tree gets when it has used up its own. Each reservation waits for the leader,
/// and the numbers that the tree does not use are lost.
const RESERVED_INODES_MIN: u32 = 2048;
const RESERVED_INODES_MAX: u32 = 1 << 20;
/// A shorter copy is made by reading and writing. For a longer one, the tree is given up, so that the
/// leader can share the bytes.
const COPIED_BYTES_MAX: u64 = 64 << 20;

/// A tree that this mount owns, at a moment at which the mount may read it.
pub(in crate::mount) struct OwnTree {
    pub(in crate::mount) root: Ino,
    /// The local filesystem.
    pub(in crate::mount) filesystem: Arc<FileSystem>,
    pub(in crate::mount) view: View,
    /// What this says of the tree is settled.
    pub(super) owners: Arc<Owners>,
}

/// A call that need not follow the queue to its end.
pub(super) struct TreeCall {
    pub(super) call: Call,
    pub(super) follows: u64,
}

impl PreparedCall for TreeCall {
    async fn on(&mut self, _link: &Arc<Link>) -> Result<Option<Call>> {
        Ok(Some(self.call.clone()))
    }

    fn waiter(&self) -> Option<Waiter> {
        None
    }

    fn follows(&self, _end: u64) -> u64 {
        self.follows
    }
}

/// What an operation needs of the queue.
#[derive(Debug, Clone, Copy)]
enum Demand {
    /// Room for this much data.
    Write(usize),
    /// An inode number.
    Creation,
    /// Room even in a blocked queue.
    Removal,
    Other,
}

/// Why an operation was not made in a tree.
enum Hindrance {
    /// The leader must make it.
    TreeEnds,
    NoInodes,
    /// Readers have a delegation for this much longer.
    Delegated(Duration),
}

impl SharedMount {
    /// Returns the tree of this mount to which an inode belongs. If there is none, the replica has all changes of the
    /// inode that were made here, unless they are blocked.
    pub(in crate::mount) async fn own_tree(&self, ino: Ino) -> Result<Option<OwnTree>> {
        while !self.write_behind.is_idle() {
            let view = self.view().await?;
            let owners = view.filesystem.namespace().owners();
            let Some(owned) = owners
                .of(ino)
                .filter(|tree| tree.mount == self.identity.mount)
            else {
                break;
            };
            let root = owned.root;
            let is_current = self.until_current(&view, Subject::Owner(root)).await?;
            if !is_current || view.filesystem.namespace().owners().of(ino) != Some(owned) {
                continue;
            }
            let last = {
                let state = self.write_behind.state.lock();
                match (state.trees.get(&root), state.filesystem.clone()) {
                    (None, _) => break,
                    (Some(tree), Some(filesystem)) if tree.stage != Stage::Absent => {
                        return Ok(Some(OwnTree {
                            root,
                            filesystem,
                            view,
                            owners,
                        }));
                    }
                    (Some(tree), _) => tree.last,
                }
            };
            drop(view);
            return self.until_done(last).await.map(|_| None);
        }
        Ok(None)
    }

    /// Returns the root of the tree to which an inode belongs, as far as the replica knows now.
    pub(super) fn root_of(&self, ino: Ino) -> Option<Ino> {
        let replica = (!self.write_behind.is_idle()).then(|| self.filesystem())??;
        let tree = replica.namespace().owners().of(ino)?;
        (tree.mount == self.identity.mount).then_some(tree.root)
    }

    /// As [`Self::filesystem`], but returns the local filesystem for an inode that this mount owns.
    #[doc(hidden)]
    pub fn filesystem_of(&self, ino: Ino) -> Option<Arc<FileSystem>> {
        let local = self.root_of(ino).and_then(|root| {
            let state = self.write_behind.state.lock();
            state
                .trees
                .get(&root)
                .filter(|tree| tree.stage != Stage::Absent)?;
            state.filesystem.clone()
        });
        local.or_else(|| self.filesystem())
    }

    /// Returns for how long the kernel may cache the names and the attributes of an inode. The mount keeps its tree for
    /// at least that long.
    #[doc(hidden)]
    pub fn cache_time(&self, ino: Ino) -> Duration {
        let granted = self.root_of(ino).and_then(|root| {
            let (now, reads_until) = (self.host.now(), self.state.lock().contact.reads_until);
            let trees = &mut self.write_behind.state.lock().trees;
            let tree = trees
                .get_mut(&root)
                .filter(|tree| tree.stage == Stage::Active && tree.is_directory)?;
            // The kernel counts from the arrival of the answer, and rounds up.
            tree.cached_until = now + CACHE_TIME + CACHE_TIME / 4;
            Some(CACHE_TIME.min(reads_until.saturating_sub(now)))
        });
        granted.unwrap_or_default()
    }

    /// Waits until the queue may take an operation. Returns false if it must not be queued, because the disk, the
    /// backends or the quota of the volume may lack space for it.
    async fn until_room(&self, demand: Demand) -> Result<bool> {
        let behind = &self.write_behind;
        let bytes = match demand {
            Demand::Write(bytes) => OPERATION_BYTES + bytes as u64,
            _ => OPERATION_BYTES,
        };
        loop {
            let (queue, rate, done) = {
                let state = &mut *behind.state.lock();
                if let Some(errno) = state.blocked {
                    let memory_bytes = state.pending().map_or(0, |queue| queue.memory_bytes());
                    return match demand {
                        Demand::Removal => Ok(memory_bytes < 2 * MEMORY_BYTES_MAX),
                        _ => Err(SharedError::Refused(errno)),
                    };
                }
                if let Some(left) = state.allowance.checked_sub(bytes) {
                    state.allowance = left;
                    return Ok(true);
                }
                (state.queue.clone(), state.rate, state.done)
            };
            let (queued, lately_sent, memory_bytes) = queue.map_or((0, 0, 0), |queue| {
                (
                    queue.backlog().0,
                    queue.lately_sent_bytes(),
                    queue.memory_bytes(),
                )
            });
            let replica = self.view().await?.filesystem;
            let (limits, capacity) =
                blocking(|| (self.host.queue_limits(), replica.store().capacity()));
            drop(replica);
            let at_risk_max = match limits.at_risk {
                AtRiskLimit::Bytes(bytes) => bytes,
                // Half of the time is a margin, in case the rate was overestimated.
                AtRiskLimit::Time(time) => {
                    rate.max(SLOWEST_BYTES_PER_S).saturating_mul(time.as_secs()) / 2
                }
            };
            let space = capacity
                .free_bytes
                .saturating_sub(queued + lately_sent)
                .min(limits.disk_bytes);
            let queued_max = at_risk_max.min(QUEUED_BYTES_MAX).min(limits.cache_bytes);
            let room = match memory_bytes {
                0 => space,
                MEMORY_BYTES_MAX.. => 0,
                _ => space.min(queued_max.saturating_sub(queued)),
            };
            if room >= bytes {
                behind.state.lock().allowance =
                    room.min(ALLOWANCE_BYTES_MAX.min(queued_max)).max(bytes);
            } else if memory_bytes > 0 {
                self.until_done(done + 1).await?;
            } else {
                return Ok(false);
            }
        }
    }

    /// Runs an operation in the tree of `ino`. Returns `None` if the leader must make it instead.
    /// The tree is then ending, if there is one.
    async fn run_in_tree<T>(
        &self,
        ino: Ino,
        demand: Demand,
        run: impl Fn(&FileSystem) -> Result<T>,
    ) -> Result<Option<T>> {
        while let Some(root) = self.own_tree(ino).await?.map(|tree| tree.root) {
            if !self.until_room(demand).await? {
                self.end_trees(&[root]).await;
                break;
            }
            // The wait for room may have been long.
            let Some(tree) = self.own_tree(ino).await? else {
                break;
            };
            let reserved: u64 = tree
                .owners
                .ranges(root)
                .map(|range| range.end - range.start)
                .sum();
            let outcome = blocking(|| self.try_in_tree(&tree, demand, &run));
            drop(tree);
            match outcome {
                Ok(Err(SharedError::Local(FsError::Store(error)))) => {
                    tracing::warn!(%error, "a change cannot be queued, so it waits for the leading mount");
                }
                Ok(outcome) => return outcome.map(Some),
                Err(Hindrance::TreeEnds) => {}
                Err(Hindrance::Delegated(time)) => {
                    tokio::time::sleep(time).await;
                    continue;
                }
                Err(Hindrance::NoInodes) => {
                    let inodes = u32::try_from(3 * reserved)
                        .unwrap_or(u32::MAX)
                        .clamp(RESERVED_INODES_MIN, RESERVED_INODES_MAX);
                    let call = Call::Reserve { root, inodes };
                    if self.call(TreeCall { call, follows: 0 }, None).await.is_ok() {
                        continue;
                    }
                }
            }
            self.end_trees(&[root]).await;
            break;
        }
        Ok(None)
    }

    fn try_in_tree<T>(
        &self,
        own: &OwnTree,
        demand: Demand,
        run: impl FnOnce(&FileSystem) -> T,
    ) -> std::result::Result<T, Hindrance> {
        let (behind, namespace) = (&self.write_behind, own.filesystem.namespace());
        let _changing = behind.changing.lock();
        let (queue, next_ino) = {
            let state = &mut *behind.state.lock();
            let tree = state.trees.get_mut(&own.root);
            let tree = tree.filter(|tree| tree.stage == Stage::Active);
            let (queue, tree) = state.queue.clone().zip(tree).ok_or(Hindrance::TreeEnds)?;
            let delegated = tree.delegated_until.saturating_sub(self.host.now());
            if !delegated.is_zero() && !SeededBug::BreaksDelegation.is_seeded() {
                // This prevents a further delegation.
                tree.changed_at = tree.delegated_until;
                return Err(Hindrance::Delegated(delegated));
            }
            (queue, tree.next_ino)
        };
        let may_create = matches!(demand, Demand::Creation);
        if may_create {
            let range = own
                .owners
                .ranges(own.root)
                .find(|range| range.end > next_ino);
            namespace.set_next_ino(Ino(range.ok_or(Hindrance::NoInodes)?.start.max(next_ino)));
        }
        (behind.sources.lock().save(queue.dir())).map_err(|_| Hindrance::TreeEnds)?;
        let before = queue.end();
        queue.enter(own.root);
        // The volume takes the queue for sent. An operation without data can tell it sooner that more follows.
        if matches!(demand, Demand::Write(_)) && behind.state.lock().sent >= before {
            let first = Operation::new(
                0,
                Time::for_files(self.cluster_clock()),
                announcement(self.identity.mount, (0, false)),
            );
            queue
                .append_journal(&first.encode())
                .map_err(|_| Hindrance::TreeEnds)?;
        }
        let outcome = run(&own.filesystem);
        let (end, next_ino) = (
            queue.end(),
            if may_create {
                namespace.next_ino().0
            } else {
                next_ino
            },
        );
        let state = &mut *behind.state.lock();
        if let Some(tree) = state.trees.get_mut(&own.root).filter(|_| end > before) {
            (tree.last, tree.next_ino, tree.changed_at) = (end, next_ino, self.host.now());
            // While the queue has older operations, its sender looks at it by itself.
            if state.done >= before {
                behind.sendable.notify_one();
            }
            behind.markable.notify_one();
        }
        Ok(outcome)
    }

    /// Makes a change that lies within one tree of this mount. Otherwise this returns `None`, and the trees that the
    /// change touches are given up in front of the next call.
    pub(in crate::mount) async fn change_in_tree(
        &self,
        change: &Change,
        (caller, through): (Caller, Option<&FileHandle>),
        destroys: Option<Ino>,
    ) -> Result<Option<u64>> {
        if self.write_behind.is_idle() {
            return Ok(None);
        }
        let mut targets = change.targets();
        let roots: Vec<_> = targets.iter().map(|ino| self.root_of(*ino)).collect();
        let mut is_within = roots.first().is_some_and(Option::is_some)
            && roots.iter().all(|root| *root == roots[0]);
        if let Change::Copy { from, bytes, .. } = change
            && is_within
        {
            if self
                .getattr(from.0)
                .await?
                .size
                .saturating_sub(from.1)
                .min(*bytes)
                <= COPIED_BYTES_MAX
            {
                // On this error, the kernel reads and writes the bytes.
                return Err(FsError::NotSupported(
                    "sharing bytes with a file that is not sent yet",
                )
                .into());
            }
            is_within = false;
        }
        if is_within {
            let thread = calling_thread();
            let demand = match change {
                Change::Create { .. } | Change::Rename { whiteout: true, .. } => Demand::Creation,
                _ if change.is_removal() => Demand::Removal,
                _ => Demand::Other,
            };
            let run = |filesystem: &FileSystem| {
                through.map_or(Ok(()), |handle| handle.witness.check())?;
                self.check_program(thread)?;
                if let Some((root, ino)) = roots[0].zip(destroys) {
                    self.check_not_source(ino, true)?;
                    self.note_destroyed(root, ino);
                }
                Ok(change.run(
                    filesystem,
                    Caller {
                        now: Time::for_files(self.cluster_clock()),
                        ..caller
                    },
                )?)
            };
            let result = self.run_in_tree(targets[0], demand, run).await?;
            let is_emptied = |ino: &Ino| match change {
                Change::SetAttr { change, .. } => change.size == Some(0),
                _ => self.open_file(*ino).is_none(),
            };
            if result.is_some()
                && self.is_blocked()
                && let Some((root, ino)) = roots[0].zip(destroys.filter(is_emptied))
                && change.is_removal()
            {
                self.free_ahead(root, ino).await;
            }
            return Ok(result);
        }
        if let (Change::Unlink { .. }, Some(ino)) = (change, destroys)
            && self.is_blocked()
        {
            self.empty_root(ino, caller).await?;
        }
        let names = match change {
            Change::Unlink { parent, name } | Change::Rmdir { parent, name } => {
                vec![(*parent, name)]
            }
            Change::Rename { from, to, .. } => vec![(from.0, &from.1), (to.0, &to.1)],
            _ => Vec::new(),
        };
        let replica = self.view().await?.filesystem;
        let named = names
            .into_iter()
            .filter_map(|(parent, name)| replica.lookup(parent, name).ok()?);
        targets.extend(named.map(|file| file.ino));
        drop(replica);
        let roots: Vec<_> = targets
            .into_iter()
            .filter_map(|ino| self.root_of(ino))
            .collect();
        self.end_trees(&roots).await;
        Ok(None)
    }

    /// Empties a file that is about to be removed, if it is a tree of its own. Its blocked writes then leave the queue,
    /// instead of being stranded.
    async fn empty_root(&self, ino: Ino, caller: Caller) -> Result<()> {
        let is_unused = self.root_of(ino) == Some(ino) && self.open_file(ino).is_none();
        if is_unused && self.check_not_source(ino, false).is_ok() {
            let emptying = AttributeChange {
                size: Some(0),
                ..AttributeChange::default()
            };
            // A file that cannot be emptied has no writes either.
            let empty = |local: &FileSystem| Ok(local.setattr(ino, emptying, caller).is_ok());
            self.run_in_tree(ino, Demand::Removal, empty).await?;
        }
        Ok(())
    }

    /// Writes to a file that this mount owns. Returns false if the write must be buffered for the leader.
    pub(in crate::mount) async fn write_in_tree(
        &self,
        handle: &FileHandle,
        mode: WriteMode,
        data: &[u8],
        thread: Option<u32>,
    ) -> Result<bool> {
        let ino = handle.ino();
        let write = |filesystem: &FileSystem| {
            handle.witness.check()?;
            self.check_program(thread)?;
            let offset = mode
                .offset
                .map_or_else(|| filesystem.getattr(ino).map(|file| file.size), Ok)?;
            if self.overwrites_source(ino, mode.offset) {
                self.check_not_source(ino, true)?;
                self.root_of(ino)
                    .inspect(|root| self.note_destroyed(*root, ino));
            }
            let caller = Caller {
                uid: 0,
                gid: 0,
                now: Time::for_files(self.cluster_clock()),
            };
            Ok(filesystem.write(ino, offset, data, mode.clear_privileges, caller)?)
        };
        if self
            .run_in_tree(ino, Demand::Write(data.len()), write)
            .await?
            .is_some()
        {
            return Ok(true);
        }
        // Reads of an ending tree would not show buffered writes.
        if let Some(root) = self.own_tree(ino).await?.map(|tree| tree.root) {
            self.until_given_up(&[root]).await?;
        }
        Ok(false)
    }

    /// Reads from a file that this mount owns. Returns `None` if the replica must answer.
    pub(in crate::mount) async fn read_in_tree(
        &self,
        handle: &FileHandle,
        offset: u64,
        bytes: usize,
    ) -> Result<Option<Vec<u8>>> {
        let Some(tree) = self.own_tree(handle.ino()).await? else {
            return Ok(None);
        };
        handle.witness.check()?;
        let mut data = vec![0; bytes];
        let read = tree.filesystem.read(handle.ino(), offset, &mut data)?;
        if read.missing.is_empty() {
            data.truncate(read.bytes);
            return Ok(Some(data));
        }
        // Some bytes have left the queue, and the replica must have the later changes of the file too.
        drop(tree);
        let caught_up = self.catch_up(handle.ino(), Need::Contents).await?;
        caught_up.check_whole().map(|()| None)
    }
}
