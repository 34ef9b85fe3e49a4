//! Finds out how much of a tail still fits a volume that has gone back to its safe state.
//!
//! A segment that was open at the next push has gone on growing, and its later operations may need datafiles that the
//! volume no longer has. metad cannot read it, and limits it to the operation 0. The next writer finds the true limit.

use super::link::TailLink;
use crate::error::MountError;
use crate::push::transfer::TransferContext;
use qsfs_fs::namespace::Namespace;
use qsfs_proto::api::TailLog;
use qsfs_tail::TailError;
use qsfs_tail::entry::TailItem;
use qsfs_tail::reader::{MayDiscard, TailReader};
use qsfs_zstor::id::DatafileId;
use std::collections::BTreeMap;

/// What the operations after the head need besides the tail.
#[derive(Debug, Default)]
struct Needs {
    head: u64,
    /// The last operation that follows the head without a gap.
    last: u64,
    /// How many bytes from the beginning of each datafile the tail has.
    received: BTreeMap<DatafileId, u64>,
    /// The first operation that needs other bytes of each datafile.
    needed: BTreeMap<DatafileId, u64>,
}

impl Needs {
    fn add(&mut self, item: &TailItem) -> Result<(), TailError> {
        if item.sequence > self.last + 1 {
            return Err(TailError::Gap(item.sequence));
        }
        match item.place {
            _ if item.sequence <= self.head => {}
            Some((id, offset)) => {
                let bytes = self.received.entry(id).or_default();
                if offset <= *bytes {
                    *bytes = (offset + item.bytes.len() as u64).max(*bytes);
                }
            }
            None if item.sequence > self.last => {
                for extent in Namespace::record_extents(&item.bytes).map_err(TailError::local)? {
                    let end = extent.offset + u64::from(extent.bytes);
                    if self.received.get(&extent.datafile) < Some(&end) {
                        self.needed.entry(extent.datafile).or_insert(item.sequence);
                    }
                }
                self.last = item.sequence;
            }
            None => {}
        }
        Ok(())
    }
}

/// Whether a segment of this tail waits for its true limit.
pub(crate) fn has_open_end(log: &TailLog) -> bool {
    let mut limits = log.segments.iter().map(|segment| segment.last_sequence);
    limits.any(|limit| limit == Some(0))
}

/// Fences the tail, and limits it to the operations whose data the volume or the tail itself has. `head` is the last
/// operation of the head.
pub(crate) async fn find_end(
    context: &TransferContext,
    log: &mut TailLog,
    head: u64,
    may_discard: MayDiscard,
) -> Result<(), MountError> {
    for segment in &mut log.segments {
        segment.last_sequence.take_if(|limit| *limit == 0);
    }
    let mut needs = Needs {
        head,
        last: head,
        ..Needs::default()
    };
    let mut sink = |items: Vec<TailItem>| items.iter().try_for_each(|item| needs.add(item));
    let mut reader = TailReader::new(TailLink::of(context));
    let read = reader
        .recover(&mut log.clone(), may_discard, &mut sink)
        .await;
    read.map_err(MountError::TailUnreadable)?;
    let ids = Vec::from_iter(needs.needed.keys().copied());
    let records = context.cluster.records(context.volume, &ids).await;
    for record in records.map_err(MountError::metad("list the volume's records"))? {
        needs.needed.remove(&record.datafile);
    }
    let end = needs.needed.into_values().min();
    let end = end.map_or(needs.last, |first_unfit| first_unfit - 1);
    for segment in &mut log.segments {
        segment.last_sequence = Some(segment.last_sequence.map_or(end, |limit| limit.min(end)));
    }
    Ok(())
}
