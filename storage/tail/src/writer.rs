//! Writes the tail: opens segments, appends entries, and removes what is committed.

use crate::ensemble::{Ensemble, EnsembleChooser, are_apart};
use crate::entry::{EntryId, TailItem};
use crate::protocol::{ReplicaAction, ReplicaAnswer, ReplicaError};
use crate::{TailCluster, TailError, ask};
use futures::future::try_join_all;
use qsfs_types::api::{SEGMENTS_MAX, SegmentId, TailLog, TailSegment};
use qsfs_zstor::id::{BackendId, DatafileId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum size of one tail, counting all its copies.
pub const STORED_BYTES_MAX: u64 = 1 << 30;
/// Time between attempts to find better members while the open segment is not redundant.
const IMPROVE_EVERY: Duration = Duration::from_secs(5);

/// What new segments must provide.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TailDemand {
    /// Whether a segment must survive the loss of a location, not only of a node.
    pub across_locations: bool,
    /// Whether `fsync` waits for the tail.
    pub remote_fsync: bool,
}

/// The segment that gets new entries: the last one of the log.
struct OpenSegment {
    segment: TailSegment,
    next: u64,
    redundant: bool,
    demand: TailDemand,
    chosen_at: Instant,
}

/// The entries that one journal has in one segment.
#[derive(Default)]
struct JournalEntries {
    end: u64,
    bytes: u64,
}

/// The writer of one epoch.
pub struct TailWriter {
    cluster: Arc<dyn TailCluster>,
    /// The list of segments. It has all segments that are needed; metad may list more.
    log: TailLog,
    open: Option<OpenSegment>,
    uncommitted: BTreeMap<(SegmentId, DatafileId), JournalEntries>,
    chooser: EnsembleChooser,
    segments_made: u32,
    /// Whether the newest segment is redundant, and whether it is required.
    quality: (bool, bool),
}

impl TailWriter {
    /// Continues a log that was taken over. Its segments are needed until `journal` is committed.
    pub fn new(cluster: Arc<dyn TailCluster>, log: TailLog, journal: DatafileId) -> Self {
        let inherited = |segment: &TailSegment| {
            (
                (segment.id, journal),
                JournalEntries {
                    end: u64::MAX,
                    bytes: 0,
                },
            )
        };
        Self {
            cluster,
            uncommitted: log.segments.iter().map(inherited).collect(),
            log,
            open: None,
            chooser: EnsembleChooser::default(),
            segments_made: 0,
            quality: (false, false),
        }
    }

    /// The members of the open segment; none if there is no such segment.
    pub fn members(&self) -> &[BackendId] {
        self.open.as_ref().map_or(&[], |open| &open.segment.members)
    }

    /// Whether what is appended now counts for a remote `fsync`.
    pub fn is_durable(&self) -> bool {
        self.open.as_ref().is_some_and(|open| open.segment.required)
    }

    /// Bytes that this writer keeps on the members.
    pub fn stored_bytes(&self) -> u64 {
        self.uncommitted.values().map(|entries| entries.bytes).sum()
    }

    /// Whether some of the uncommitted entries could not be read from the members that are alive.
    #[doc(hidden)]
    pub fn has_gap(&self, is_alive: impl Fn(BackendId) -> bool) -> bool {
        let is_readable = |segment: &TailSegment| segment.members.iter().copied().any(&is_alive);
        TailSegment::have_gap(&self.needed_segments(), is_readable)
    }

    /// Whether the members of the open segment could all fail together, and [`Self::open`] would try safer ones now.
    #[doc(hidden)]
    pub fn can_improve(&self) -> bool {
        let due = self
            .open
            .as_ref()
            .filter(|open| !open.redundant && open.chosen_at.elapsed() >= IMPROVE_EVERY);
        due.is_some_and(|open| {
            let sites = self.cluster.candidates();
            sites
                .iter()
                .any(|site| are_apart(&sites[0], site, open.demand.across_locations))
        })
    }

    /// Makes sure that a segment is open, on the best available members. Returns true if the new segment is safer than
    /// the previous segment. The caller must then send everything from the head again, because an entry is of no use
    /// without the entries before it.
    pub async fn open(&mut self, demand: TailDemand) -> Result<bool, TailError> {
        if self.open.as_ref().is_some_and(|open| open.demand != demand) {
            self.close();
            self.quality = (false, false);
        }
        let can_improve = self.can_improve();
        if let Some(open) = &mut self.open {
            if !can_improve {
                return Ok(false);
            }
            open.chosen_at = Instant::now();
        }
        if self.needed_segments().len() >= SEGMENTS_MAX {
            return Err(TailError::Limit);
        }
        let Ensemble { members, redundant } = self
            .chooser
            .choose(self.cluster.as_ref(), demand.across_locations)
            .await?;
        if self.open.is_some() && !redundant {
            return Ok(false);
        }
        self.close();
        self.segments_made += 1;
        let id = SegmentId {
            epoch: self.log.epoch,
            number: self.segments_made,
        };
        let segment = TailSegment {
            id,
            members,
            required: redundant && demand.remote_fsync,
            acknowledged: None,
            last_sequence: None,
        };
        let created = self.ask_all(&segment, ReplicaAction::Create).await?;
        // Epochs can repeat after a restore of metad. The next attempt takes the next number.
        if let Some(used) = created.iter().position(|answer| answer.next > 0) {
            let reason = ReplicaError::failed("it has entries of another writer in this segment");
            return Err(TailError::Member(segment.members[used], reason));
        }
        self.set_segments([self.needed_segments(), vec![segment.clone()]].concat())
            .await?;
        let before = std::mem::replace(&mut self.quality, (redundant, segment.required));
        self.open = Some(OpenSegment {
            segment,
            next: 0,
            redundant,
            demand,
            chosen_at: Instant::now(),
        });
        Ok(self.quality > before)
    }

    /// Ends the open segment. metad learns of the end with the next change of the log.
    pub fn close(&mut self) {
        if let (Some(open), Some(last)) = (self.open.take(), self.log.segments.last_mut()) {
            last.acknowledged = Some(open.next);
        }
    }

    /// Stores items of a journal on all members, and returns the bytes that were sent. If a member fails, the segment
    /// is closed.
    pub async fn append(
        &mut self,
        journal: DatafileId,
        items: &[TailItem],
    ) -> Result<u64, TailError> {
        if self.stored_bytes() >= STORED_BYTES_MAX {
            return Err(TailError::Limit);
        }
        let open = self.open.as_ref().ok_or(TailError::NoMembers)?;
        let segment = open.segment.clone();
        let number = open.next;
        let id = EntryId {
            volume: self.cluster.volume(),
            segment: segment.id,
            number,
        };
        let entry = id
            .seal(&self.cluster.key(), items)
            .map_err(TailError::local)?;
        let bytes = (entry.len() * segment.members.len()) as u64;
        // Note the entry before it is sent, because followers may see it even if the answer is lost.
        let entries = self.uncommitted.entry((segment.id, journal)).or_default();
        *entries = JournalEntries {
            end: number + 1,
            bytes: entries.bytes + bytes,
        };
        self.ask_all(&segment, ReplicaAction::Append(number, entry))
            .await?;
        if let Some(open) = &mut self.open {
            open.next += 1;
        }
        Ok(bytes)
    }

    /// Frees the entries of the journals up to the head, and returns whether there were any. Does not wait for the
    /// members: agents remove any remaining entries when the segment is dropped.
    ///
    /// A member that is absent has probably missed the push, so its entries may be all that its home has of these
    /// changes. It gets no request, which could still arrive.
    pub fn trim(&mut self, head: DatafileId) -> bool {
        self.trim_up_to_members(head, usize::MAX)
    }

    /// Like [`Self::trim`], but segments with more members than this keep their entries.
    fn trim_up_to_members(&mut self, head: DatafileId, members_max: usize) -> bool {
        let committed = self
            .uncommitted
            .extract_if(.., |(_, journal), _| *journal <= head);
        let ends: BTreeMap<_, _> = committed
            .map(|((id, _), entries)| (id, entries.end))
            .collect();
        if ends.is_empty() {
            return false;
        }
        let sites = self.cluster.candidates();
        let is_present = |member: &BackendId| sites.iter().any(|site| site.backend == *member);
        for TailSegment { id, members, .. } in &self.log.segments {
            // The segment of a former writer may also belong to a state that a takeover has set aside.
            let Some(&end) = ends
                .get(id)
                .filter(|_| id.epoch == self.log.epoch && members.len() <= members_max)
            else {
                continue;
            };
            for member in members.iter().copied().filter(is_present) {
                let cluster = Arc::clone(&self.cluster);
                let id = *id;
                tokio::spawn(async move {
                    ask(cluster.as_ref(), member, id, ReplicaAction::Trim(end)).await
                });
            }
        }
        true
    }

    /// Like [`Self::trim`], while pushes are below their policy. A segment with several members may survive more than
    /// they do, so it keeps its entries and ends. Agents remove it when repairs have caught up.
    #[doc(hidden)]
    pub fn leave_to_members(&mut self, head: DatafileId) -> bool {
        let emptied = self.trim_up_to_members(head, 1);
        if emptied && self.members().len() > 1 {
            self.close();
        }
        emptied
    }

    /// Removes the closed segments that [`Self::trim`] has emptied from the log, so that a takeover does not need their
    /// members.
    pub async fn drop_empty_segments(&mut self) -> Result<(), TailError> {
        let needed = self.needed_segments();
        if needed.len() == self.log.segments.len() {
            return Ok(());
        }
        self.set_segments(needed).await
    }

    fn needed_segments(&self) -> Vec<TailSegment> {
        let open = self.open.as_ref().map(|open| open.segment.id);
        let mut needed = self.log.segments.clone();
        needed.retain(|segment| {
            open == Some(segment.id) || self.uncommitted.keys().any(|(id, _)| *id == segment.id)
        });
        needed
    }

    async fn set_segments(&mut self, segments: Vec<TailSegment>) -> Result<(), TailError> {
        self.log.version += 1;
        let log = TailLog {
            segments,
            ..self.log
        };
        self.cluster.set_log(log.clone()).await?;
        self.log = log;
        Ok(())
    }

    async fn ask_all(
        &mut self,
        segment: &TailSegment,
        action: ReplicaAction,
    ) -> Result<Vec<ReplicaAnswer>, TailError> {
        let asked = segment
            .members
            .iter()
            .map(|member| ask(self.cluster.as_ref(), *member, segment.id, action.clone()));
        let answers = try_join_all(asked).await;
        if let Err(TailError::Member(backend, error)) = &answers {
            tracing::info!(%backend, %error, "a member of the tail failed and is replaced");
            self.chooser.note_failed(*backend);
            self.close();
        }
        answers
    }
}
