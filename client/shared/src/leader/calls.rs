//! Carries out the changes, uploads and reads that mounts ask for.

use super::{Leader, MemberLink};
use crate::blocking;
use crate::change::Change;
use crate::host::{DatafileState, StagedData};
use crate::protocol::{Answer, Call, QueueOrder, READ_BYTES_MAX, Reply, Write, WriteData};
use crate::seeded_bugs::SeededBug;
use crate::space::space_patience;
use qsfs_fs::filesystem::{Caller, FsError};
use qsfs_fs::internal::OwnedTree;
use qsfs_fs::namespace::{CallId, Time};
use qsfs_fs::store_api::StoreError;
use qsfs_types::ErrorKind;
use qsfs_zstor::id::DatafileId;
use std::sync::Arc;
use std::time::Duration;

/// Time between two checks whether staged data is pushed.
const PUSH_LOOK_EVERY: Duration = Duration::from_millis(10);
/// Pause before another attempt to stage an upload.
const STAGE_RETRY_PAUSE: Duration = Duration::from_millis(100);
/// A change waits for the space of removed files for this long, plus the time in which a silent mount expires. The
/// removal can need two rounds of reports.
const REPORTS_PATIENCE: Duration = Duration::from_secs(10);
/// An upload counts as one change for each this many bytes.
const BYTES_PER_CHANGE: usize = 64 << 10;

impl Leader {
    /// Carries out a call of this leader's own mount in the thread of the caller, because waking other threads takes
    /// longer than most calls. Returns `None` if the link with the number `link` has been replaced.
    pub(crate) async fn execute_own(
        &self,
        link: u64,
        id: (u8, u64),
        (call, order): (&Call, Option<&QueueOrder>),
        is_awaited: bool,
    ) -> Option<Reply> {
        let link = self.link_of(self.own, link)?;
        let answer = self.execute(&link, id, call, order).await;
        if is_awaited {
            self.settle_now();
        }
        let sequence = self.applied();
        Some(Reply { sequence, answer })
    }

    /// Carries out a call unless the journal has its result.
    pub(super) async fn execute(
        &self,
        link: &MemberLink,
        (slot, number): (u8, u64),
        call: &Call,
        order: Option<&QueueOrder>,
    ) -> Answer {
        if let Some(order) = order
            && !self.until_queue_reaches(link, order.position).await
        {
            return Answer::Again;
        }
        let _executing = self.executing.lock().await;
        if !self.has_lease()
            || self
                .update_member(link, |member| member.work += 1)
                .is_none()
        {
            return Answer::Again;
        }
        let id = CallId {
            mount: link.mount,
            slot,
            number,
        };
        let begun = self.host.now();
        let outcome = blocking(|| {
            if let Some(order) = order {
                self.release_trees(link.mount, &order.released)?;
            }
            match call {
                Call::Queued(queued) => return self.run_queued(link, queued, None),
                Call::QueuedWithMarks(queued, unsent) => {
                    return self.run_queued(link, queued, Some(unsent));
                }
                _ => {}
            }
            let namespace = self.filesystem.namespace();
            let is_new = namespace
                .last_result(id)?
                .is_none_or(|(last, _)| last < number);
            if is_new || SeededBug::RepeatsCalls.is_seeded() {
                self.filesystem.for_call(id, || self.run_call(link, call))?;
            }
            // A call that changes nothing leaves no result.
            let result = namespace
                .last_result(id)?
                .filter(|(last, _)| *last == number);
            Ok(Answer::Done(result.map_or(0, |(_, result)| result)))
        });
        // The lease is checked again, because a refusal may be outdated if another leader has taken over.
        match outcome {
            _ if !self.has_lease() => Answer::Again,
            Ok(answer) => answer,
            Err(error) => self.refusal(&error, begun),
        }
    }

    fn run_call(&self, link: &MemberLink, call: &Call) -> Result<(), FsError> {
        let (filesystem, mount, now) = (
            &self.filesystem,
            link.mount,
            Time::for_files(self.filesystem.store().clock()),
        );
        let run =
            |change: &Change, uid, gid| change.run(filesystem, Caller { uid, gid, now }).map(drop);
        match *call {
            Call::Change {
                ref change,
                uid,
                gid,
            } => run(change, uid, gid),
            Call::CreateTree {
                ref change,
                uid,
                gid,
            } => filesystem.for_owner_with(mount, link.more_inodes_for(change), || {
                run(change, uid, gid)
            }),
            Call::Write(ref write) => self.write(link, write),
            Call::Reserve { root, inodes } => {
                filesystem.reserve_inodes(OwnedTree { root, mount }, inodes, now)
            }
            Call::Free { root, ino } => filesystem.free_queued(OwnedTree { root, mount }, ino, now),
            Call::Queued(_) | Call::QueuedWithMarks(..) | Call::Nothing => Ok(()),
        }
    }

    fn write(&self, link: &MemberLink, write: &Write) -> Result<(), FsError> {
        let Write {
            ino,
            ranges,
            clear_privileges,
            ..
        } = write;
        // A clock that is ahead must not move the clock of the volume.
        let time = write
            .written_at
            .min(Time::for_files(self.filesystem.store().clock()));
        match &write.data {
            WriteData::Inline(data) => {
                let parts = split(data, ranges.iter().map(|range| range.bytes))?;
                let store = || {
                    parts
                        .iter()
                        .map(|part| self.filesystem.store().append_data(part))
                        .collect()
                };
                self.filesystem
                    .write_ranges(*ino, ranges, store, *clear_privileges, time)
            }
            WriteData::Staged(number) => {
                // The lock keeps the data protected until the journal refers to it.
                let staged = link.staged.lock();
                // The data is gone if the link has just ended, and the mount then gets no answer.
                let data = staged
                    .get(number)
                    .ok_or(FsError::Invalid("the data is not staged"))?;
                self.filesystem.write_ranges(
                    *ino,
                    ranges,
                    || Ok(data.extents.clone()),
                    *clear_privileges,
                    time,
                )
            }
        }
    }

    /// Stores an upload, and answers when it is pushed. The tail then need not carry the data, which would delay the
    /// changes of all mounts.
    pub(super) fn stage(
        self: &Arc<Self>,
        link: &Arc<MemberLink>,
        number: u64,
        data: Vec<u8>,
        lengths: Vec<u32>,
    ) {
        self.update_member(link, |member| {
            member.work += (data.len() / BYTES_PER_CHANGE) as u64;
            member.has_uploaded = true;
        });
        // The first attempt is made here, so that uploads are pushed in their order.
        let mut outcome = self.try_stage(&data, &lengths);
        let (leader, link) = (Arc::clone(self), Arc::clone(link));
        tokio::spawn(link.closed.clone().run_until_cancelled_owned(async move {
            // The upload waits here, because its repetitions would slow down the push that it waits for.
            while let Err(Answer::Again) = outcome {
                tokio::time::sleep(STAGE_RETRY_PAUSE).await;
                outcome = leader.try_stage(&data, &lengths);
            }
            drop(data);
            let staged = match outcome {
                Ok(staged) => staged,
                Err(refusal) => return link.answer(number, refusal),
            };
            for extent in staged.extents.iter().flatten() {
                while leader.host.datafile_state(extent.datafile) == DatafileState::Unpushed {
                    tokio::time::sleep(PUSH_LOOK_EVERY).await;
                }
            }
            link.staged.lock().insert(number, staged);
            link.answer(number, Answer::Done(number));
        }));
    }

    fn try_stage(&self, data: &[u8], lengths: &[u32]) -> Result<StagedData, Answer> {
        let begun = self.host.now();
        split(data, lengths.iter().copied())
            .and_then(|parts| {
                blocking(|| self.filesystem.while_writable(|| self.host.stage(&parts)))
            })
            .map_err(|error| self.refusal(&error, begun))
    }

    /// Reads bytes for a mount that has the record of a write, but not its data.
    pub(super) fn read(&self, datafile: DatafileId, offset: u64, bytes: u32) -> Answer {
        if bytes > READ_BYTES_MAX || self.host.datafile_state(datafile) == DatafileState::Committed
        {
            return Answer::Committed;
        }
        let mut data = vec![0; bytes as usize];
        match blocking(|| {
            self.filesystem
                .store()
                .read_local(datafile, offset, &mut data)
        }) {
            Ok(true) => Answer::Data(data.into()),
            Ok(false) => Answer::Committed,
            Err(error) => self.refusal(&error.into(), self.host.now()),
        }
    }

    /// Returns the answer for an attempt that began at `begun` and has failed.
    fn refusal(&self, error: &FsError, begun: Duration) -> Answer {
        let patience = match error {
            FsError::Owned(root) => return self.owned(*root),
            // A handover has begun, or another leader has taken over.
            FsError::ReadOnly(_) | FsError::Store(StoreError::ReadOnly | StoreError::Fenced(_)) => {
                return Answer::Again;
            }
            FsError::Store(StoreError::NoSpace(_)) if self.filesystem.store().room_is_coming() => {
                return Answer::Again;
            }
            _ if let Some(patience) = space_patience(error, true) => patience,
            // Files that were just removed still count, until every mount has reported whether it has them open.
            _ if matches!(error.kind(), ErrorKind::OverQuota | ErrorKind::NoSpace)
                && self.may_free_space(begun) =>
            {
                self.ttl + REPORTS_PATIENCE
            }
            _ => Duration::ZERO,
        };
        let errno = error.kind().errno();
        if errno == libc::EIO {
            tracing::warn!(%error, "a request of a shared mount has failed");
        }
        Answer::Failed { errno, patience }
    }
}

/// Splits the data of a write into parts of these lengths.
pub(super) fn split(
    mut data: &[u8],
    lengths: impl Iterator<Item = u32>,
) -> Result<Vec<&[u8]>, FsError> {
    let parts = lengths.map(|length| {
        data.split_off(..length as usize)
            .filter(|part| !part.is_empty())
    });
    parts.collect::<Option<_>>().ok_or(FsError::Invalid(
        "the lengths of a write do not fit its data",
    ))
}
