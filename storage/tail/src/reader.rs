//! Reads the tail, as a follower or for a takeover.

use crate::entry::{EntryId, TailItem};
use crate::protocol::{ReplicaAction, ReplicaError};
use crate::{TailCluster, TailError, ask};
use futures::future::{join_all, try_join_all};
use futures::stream::{FuturesUnordered, StreamExt};
use qsfs_types::api::{SegmentId, TailLog, TailSegment};
use qsfs_zstor::id::{BackendId, ClientId, Epoch};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How long to wait for the other members after the first member has answered. They are needed only if the first member
/// turns out to be damaged.
const OTHERS_WAIT: Duration = Duration::from_millis(300);

/// Receives the items of one entry. If the sink returns an error, the next read passes it the same entry again.
pub type ItemSink<'a> = &'a mut (dyn FnMut(Vec<TailItem>) -> Result<(), TailError> + Send);

/// Members of a segment, each with the entry number at which reading from it ends. The highest number comes first.
type MemberEnds = Vec<(BackendId, u64)>;

/// Which segments a takeover may leave out if none of their members can be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MayDiscard {
    /// No segment may be left out.
    Nothing,
    /// Segments on which no `fsync` has relied may be left out, unless a member says that its copy may be on an absent
    /// disk.
    NotRequired,
    /// Every segment may be left out.
    Everything,
}

/// Remembers how far each segment was read.
pub struct TailReader {
    cluster: Arc<dyn TailCluster>,
    positions: BTreeMap<SegmentId, u64>,
}

impl TailReader {
    /// Creates a reader that starts at the beginning of every segment.
    pub fn new(cluster: Arc<dyn TailCluster>) -> Self {
        Self {
            cluster,
            positions: BTreeMap::new(),
        }
    }

    /// Reads the new entries of the newest writer. Only entries that all members have are read.
    pub async fn follow(&mut self, log: &TailLog, sink: ItemSink<'_>) -> Result<(), TailError> {
        self.positions
            .retain(|id, _| log.segments.iter().any(|segment| segment.id == *id));
        let newest = log.segments.last().map(|segment| segment.id.epoch);
        for segment in &log.segments {
            if Some(segment.id.epoch) != newest {
                continue;
            }
            let (mut members, end): (Vec<_>, _) = match segment.acknowledged {
                Some(end) if end <= self.positions.get(&segment.id).copied().unwrap_or(0) => {
                    continue;
                }
                Some(end) => (
                    self.ask_any(segment, ReplicaAction::Inspect)
                        .await?
                        .iter()
                        .map(|(member, _)| *member)
                        .collect(),
                    end,
                ),
                None => {
                    let asked = segment.members.iter().map(|member| {
                        ask(
                            self.cluster.as_ref(),
                            *member,
                            segment.id,
                            ReplicaAction::Inspect,
                        )
                    });
                    let shortest = try_join_all(asked)
                        .await?
                        .iter()
                        .map(|answer| answer.next)
                        .min();
                    (segment.members.clone(), shortest.unwrap_or(0))
                }
            };
            members.sort_by_cached_key(|member| self.cluster.is_remote(*member));
            self.read(
                segment,
                members.into_iter().map(|member| (member, end)).collect(),
                sink,
            )
            .await?;
        }
        Ok(())
    }

    /// Fences all segments and reads them to their ends. The log must have been read after the lease was acquired.
    /// Discarded segments are removed from the log. [`take_over`] must follow before anything is written.
    pub async fn recover(
        &mut self,
        log: &mut TailLog,
        may_discard: MayDiscard,
        sink: ItemSink<'_>,
    ) -> Result<(), TailError> {
        let fenced = join_all(
            log.segments
                .iter()
                .map(|segment| self.ask_members(segment, ReplicaAction::Fence)),
        )
        .await;
        let mut kept = Vec::new();
        for (segment, (ends, absent)) in log.segments.iter().zip(fenced) {
            let mut outcome = async { self.read(segment, ends?, sink).await }.await;
            if let (Err(error @ TailError::Member(..)), Some(absent)) = (&mut outcome, absent) {
                *error = absent;
            }
            let is_needed = segment.required || outcome.as_ref().is_err_and(is_absent);
            let is_optional = may_discard == MayDiscard::Everything
                || (may_discard == MayDiscard::NotRequired && !is_needed);
            match outcome {
                Ok(()) => kept.push(segment.clone()),
                Err(error @ (TailError::Member(..) | TailError::Gap(_))) if is_optional => {
                    tracing::warn!(%error, "a part of the tail cannot be read; the last changes of the former writer \
                        may be missing");
                }
                Err(error) => return Err(error),
            }
        }
        log.segments = kept;
        Ok(())
    }

    /// The highest sequence number in the tail, as far as its members answer.
    pub async fn last_sequence(self, log: &TailLog) -> u64 {
        self.find_end(log).await.0
    }

    /// Whether it is certain that nothing after this operation was acknowledged. One member of each segment is enough
    /// to tell.
    pub async fn ends_by(self, log: &TailLog, sequence: u64) -> bool {
        let (last, all_read) = self.find_end(log).await;
        all_read && last <= sequence
    }

    /// Returns [`Self::last_sequence`], and whether each segment could be read.
    #[doc(hidden)]
    pub async fn find_end(mut self, log: &TailLog) -> (u64, bool) {
        let mut read = 0;
        let mut last = log
            .segments
            .iter()
            .filter_map(|segment| segment.last_sequence)
            .max();
        let asked = join_all(
            log.segments
                .iter()
                .map(|segment| self.ask_any(segment, ReplicaAction::Inspect)),
        )
        .await;
        for (segment, ends) in log.segments.iter().zip(asked) {
            let Ok(ends) = ends else { continue };
            self.positions
                .insert(segment.id, ends[0].1.saturating_sub(1));
            let mut note = |items: Vec<TailItem>| {
                last = last.max(items.last().map(|item| item.sequence));
                Ok(())
            };
            read += usize::from(self.read(segment, ends, &mut note).await.is_ok());
        }
        (last.unwrap_or(0), read == log.segments.len())
    }

    /// Asks all members, and fails if none answers.
    async fn ask_any(
        &self,
        segment: &TailSegment,
        action: ReplicaAction,
    ) -> Result<MemberEnds, TailError> {
        self.ask_members(segment, action).await.0
    }

    /// Like [`Self::ask_any`]. Also returns the error of a member whose copy may be on an absent disk.
    async fn ask_members(
        &self,
        segment: &TailSegment,
        action: ReplicaAction,
    ) -> (Result<MemberEnds, TailError>, Option<TailError>) {
        let end_of = async |member: BackendId| {
            ask(self.cluster.as_ref(), member, segment.id, action.clone())
                .await
                .map(|answer| (member, answer.next))
        };
        let mut asked: FuturesUnordered<_> = segment.members.iter().copied().map(end_of).collect();
        let mut absent = None;
        let mut note = |answer: &Result<(BackendId, u64), TailError>| {
            if let Err(TailError::Member(member, error)) = answer
                && error.is_absent()
            {
                absent = Some(TailError::Member(*member, error.clone()));
            }
        };
        let mut first = Err(TailError::NoMembers);
        while first.is_err()
            && let Some(answer) = asked.next().await
        {
            note(&answer);
            first = answer;
        }
        let mut ends = match first {
            Ok(first) => vec![first],
            Err(error) => return (Err(error), absent),
        };
        while let Ok(Some(answer)) = tokio::time::timeout(OTHERS_WAIT, asked.next()).await {
            note(&answer);
            ends.extend(answer);
        }
        ends.sort_by_key(|(_, end)| std::cmp::Reverse(*end));
        (Ok(ends), absent)
    }

    /// Reads from one member, and continues with the next if it fails.
    async fn read(
        &mut self,
        segment: &TailSegment,
        ends: MemberEnds,
        sink: ItemSink<'_>,
    ) -> Result<(), TailError> {
        let mut outcome = Err(TailError::NoMembers);
        for (member, end) in ends {
            outcome = self.read_member(segment, member, end, sink).await;
            if !matches!(outcome, Err(TailError::Member(..))) {
                break;
            }
        }
        outcome
    }

    async fn read_member(
        &mut self,
        segment: &TailSegment,
        member: BackendId,
        end: u64,
        sink: ItemSink<'_>,
    ) -> Result<(), TailError> {
        let volume = self.cluster.volume();
        let key = self.cluster.key();
        let bad = |text| TailError::Member(member, ReplicaError::failed(text));
        let position = self.positions.entry(segment.id).or_default();
        while *position < end {
            let answer = ask(
                self.cluster.as_ref(),
                member,
                segment.id,
                ReplicaAction::Read(*position),
            )
            .await?;
            if answer.first <= *position && answer.entries.is_empty() {
                return Err(bad("its copy of the tail ends early"));
            }
            // Skip entries that the member has deleted, because they are committed.
            *position = answer.first.max(*position);
            for (number, entry) in (*position..end).zip(answer.entries) {
                let items = EntryId {
                    volume,
                    segment: segment.id,
                    number,
                }
                .open(&key, &entry);
                let mut items = items.ok_or_else(|| {
                    bad("its copy of the tail is damaged, or has a newer key than this mount")
                })?;
                items.retain(|item| {
                    segment
                        .last_sequence
                        .is_none_or(|last| item.sequence <= last)
                });
                sink(items)?;
                *position += 1;
            }
        }
        Ok(())
    }
}

fn is_absent(error: &TailError) -> bool {
    matches!(error, TailError::Member(_, error) if error.is_absent())
}

/// Assigns the log to a new writer, which continues after the operation `sequence`. The old segments are limited to
/// that operation, because a member that was not read may have later operations.
pub async fn take_over(
    cluster: &dyn TailCluster,
    mut log: TailLog,
    (client, epoch): (ClientId, Epoch),
    sequence: u64,
) -> Result<TailLog, TailError> {
    // Store the log only if it was stored before. A volume that never had a tail may be on metadata nodes that do not
    // support tails.
    let is_stored = log.writer.replace(client).is_some();
    (log.epoch, log.version) = (epoch, 0);
    for segment in &mut log.segments {
        segment.last_sequence = Some(
            segment
                .last_sequence
                .map_or(sequence, |last| last.min(sequence)),
        );
    }
    if is_stored {
        cluster.set_log(log.clone()).await?;
    }
    Ok(log)
}
