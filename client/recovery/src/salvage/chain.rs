//! Orders meta datafiles into the history of a volume, by their sequence numbers. It does no I/O.

use qsfs_volume::internal::COUNTED_ID_MAX;
use qsfs_zstor::id::{DatafileId, Epoch};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The range of operations in a meta datafile, by their sequence numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MetaSpan {
    pub(crate) id: DatafileId,
    pub(crate) epoch: Epoch,
    /// The sequence number of the first operation; `None` for a checkpoint.
    pub(crate) first: Option<u64>,
    pub(crate) last: u64,
}

/// Maps the index of each span that can be replayed to the index of its predecessor, if the span needs one.
pub(crate) type Links = BTreeMap<usize, Option<usize>>;

/// The epoch that each recorded break began, with the head from which the volume has gone on.
pub type ContinuedHeads = BTreeMap<Epoch, DatafileId>;

/// Whether one writer has made both datafiles, at most some pushes apart. Another writer begins at a random id, unless
/// it has an older version, whose ids are counted.
pub(crate) fn follows_closely(earlier: DatafileId, later: DatafileId) -> bool {
    const DISTANCE_MAX: u64 = 1 << 10;
    earlier > COUNTED_ID_MAX && earlier < later && later.0 - earlier.0 <= DISTANCE_MAX
}

/// Finds the predecessor of each span. The spans must be in the order of their ids.
pub(crate) fn predecessors(spans: &[MetaSpan], continued: &ContinuedHeads) -> Links {
    let mut links = Links::new();
    let mut checkpoints = Vec::new();
    let mut journals_by_end = BTreeMap::<u64, Vec<usize>>::new();
    for (at, span) in spans.iter().enumerate() {
        let Some(first) = span.first else {
            checkpoints.push(at);
            links.insert(at, None);
            continue;
        };
        let candidates = journals_by_end
            .get(&(first - 1))
            .into_iter()
            .flatten()
            .chain(&checkpoints);
        let fits = |other: &MetaSpan| {
            // If a writer gets a new epoch while it pushes, it restarts the unfinished uploads in that epoch, and
            // commits the finished ones as they are. So the earlier of two journals may have the later epoch.
            let is_earlier = other.epoch <= span.epoch || follows_closely(other.id, span.id);
            other.id < span.id && is_earlier && other.last + 1 >= first
        };
        // Rank the checkpoint of a former writer lowest, because it may have operations that the new writer did not get
        // in the takeover. If that checkpoint was never committed, the journals before it are still there. Among such
        // checkpoints, prefer one that ends right before this span: a checkpoint that ends later may belong to a
        // history that a restore of metad cut off.
        let rank = |other: &MetaSpan| {
            let is_certain = other.first.is_some() || other.epoch == span.epoch;
            // A losing side may have a journal that ends with the same number as the head of a break, in a later epoch.
            let mut breaks = continued
                .range(..=span.epoch)
                .filter(|(_, head)| **head == other.id);
            let continued_at = breaks
                .next_back()
                .map_or(other.epoch, |(epoch, _)| other.epoch.max(*epoch));
            (
                other.epoch <= span.epoch,
                is_certain,
                is_certain || other.last + 1 == first,
                continued_at,
                other.epoch,
                follows_closely(other.id, span.id),
                other.id,
            )
        };
        let before = candidates
            .filter(|other| first > 1 && fits(&spans[**other]))
            .max_by_key(|other| rank(&spans[**other]))
            .copied();
        if first == 1 || before.is_some() {
            links.insert(at, before);
            journals_by_end.entry(span.last).or_default().push(at);
        }
    }
    links
}

/// Returns the spans that can be the head of a chain, from the newest to the oldest. Each comes with the epoch that its
/// writer had reached, which is the highest one in its chain.
pub(crate) fn heads(spans: &[MetaSpan], links: &Links) -> Vec<(usize, Epoch)> {
    let mut epochs = BTreeMap::<usize, Epoch>::new();
    for (&at, before) in links {
        let inherited = before.map(|before| epochs[&before]).unwrap_or_default();
        epochs.insert(at, spans[at].epoch.max(inherited));
    }
    let mut heads = Vec::from_iter(epochs);
    heads.sort_by_key(|&(at, epoch)| Reverse((epoch, spans[at].id, spans[at].epoch)));
    heads
}

/// The spans to replay for this head, in order.
pub(crate) fn chain_to(head: usize, spans: &[MetaSpan], links: &Links) -> Vec<MetaSpan> {
    let mut chain: Vec<_> = std::iter::successors(Some(head), |at| links[at])
        .map(|at| spans[at])
        .collect();
    chain.reverse();
    chain
}

/// Whether the spans that precede `root` can be left unread. `root` is a checkpoint or the first journal of a history,
/// and `spans` are all spans from the newest one down to `root`, in the order of their ids.
///
/// Earlier spans are needed if a journal continues an operation from before the end of `root`, and has no certain
/// predecessor yet. That is so after a rollback, where `root` belongs to the abandoned branch.
pub(crate) fn is_settled(spans: &[MetaSpan], root: &MetaSpan) -> bool {
    let links = predecessors(spans, &ContinuedHeads::new());
    spans.iter().enumerate().all(|(at, span)| {
        let Some(first @ 2..) = span.first else {
            return true;
        };
        match links
            .get(&at)
            .copied()
            .flatten()
            .map(|before| spans[before])
        {
            Some(before) => {
                before.first.is_some() || before.epoch == span.epoch || before.last + 1 == first
            }
            None => first - 1 > root.last,
        }
    })
}

/// Whether a meta datafile of an earlier writer has operations that the chain does not continue. `span` is `None` if
/// the datafile was not fetched.
pub(crate) fn is_left_behind(
    chain: &[MetaSpan],
    (id, epoch): (DatafileId, Epoch),
    span: Option<&MetaSpan>,
) -> bool {
    let next_writer = chain.iter().find(|later| later.epoch > epoch);
    let Some((next_writer, head)) = next_writer.zip(chain.last()) else {
        return false;
    };
    let goes_further = match (span, next_writer.first) {
        (_, Some(1)) => true,
        (Some(span), Some(first)) => span.last >= first,
        _ => id > head.id,
    };
    // After a restore of metad, a writer pushes its journals again under the same ids.
    goes_further && chain.iter().all(|own| own.id != id)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A span is its id, epoch, first operation (or 0) and last operation.
    fn span(&[id, epoch, first, last]: &[u64; 4]) -> MetaSpan {
        MetaSpan {
            id: DatafileId(id),
            epoch: Epoch(epoch),
            first: (first > 0).then_some(first),
            last,
        }
    }

    #[test]
    fn a_search_passes_the_checkpoints_of_an_abandoned_branch() {
        let ends_at = |root: usize, spans: &[[u64; 4]]| {
            let spans: Vec<_> = spans.iter().map(span).collect();
            is_settled(&spans, &spans[root])
        };
        assert!(ends_at(0, &[[3, 1, 0, 12], [4, 1, 10, 20], [6, 2, 21, 30]]));
        // No earlier journal can close this gap.
        assert!(ends_at(0, &[[3, 1, 0, 12], [6, 1, 21, 30]]));
        // Epoch 2 continues operation 12, with an id above or below those of the abandoned branch.
        assert!(!ends_at(0, &[[7, 1, 0, 30], [900, 2, 13, 20]]));
        assert!(!ends_at(1, &[[500, 2, 13, 20], [700, 1, 0, 30]]));
        assert!(ends_at(
            0,
            &[[3, 1, 0, 12], [500, 2, 13, 20], [700, 1, 0, 30]]
        ));
    }

    /// The extraction and the recovery put the journals of the winner onto one of the losing side.
    #[test]
    fn the_first_journal_after_a_break_continues_the_head_that_the_break_names() {
        let spans = [
            [10, 1, 1, 5],
            [11, 1, 6, 10],
            [50, 2, 6, 10],
            [90, 1000, 11, 12],
        ]
        .map(|one| span(&one));
        let continued = [(Epoch(1000), DatafileId(11))].into();
        assert_eq!(predecessors(&spans, &continued)[&3], Some(1));
    }

    /// Returns the ids that lead to the last span.
    fn chain(spans: &[[u64; 4]]) -> Option<Vec<u64>> {
        let spans: Vec<_> = spans.iter().map(span).collect();
        let links = predecessors(&spans, &ContinuedHeads::new());
        let head = spans.len() - 1;
        links.contains_key(&head).then(|| {
            chain_to(head, &spans, &links)
                .iter()
                .map(|span| span.id.0)
                .collect()
        })
    }

    #[test]
    fn a_chain_begins_at_the_newest_checkpoint_and_has_no_gap() {
        assert_eq!(
            chain(&[[1, 1, 1, 9], [3, 1, 0, 12], [4, 1, 10, 20], [6, 2, 21, 30]]),
            Some(vec![3, 4, 6])
        );
        assert_eq!(chain(&[[3, 1, 0, 12], [4, 2, 10, 20]]), Some(vec![3, 4]));
        assert_eq!(chain(&[[1, 1, 1, 9], [6, 1, 21, 30]]), None);
    }

    /// The chain ended before the journal of the old epoch, so a recovery lost all later pushes.
    #[test]
    fn a_journal_that_was_uploaded_before_a_new_epoch_continues_one_that_was_uploaded_after_it() {
        let id = 1 << 30;
        let with_third = |third| {
            chain(&[
                [id, 1, 1, 9],
                [id + 2, 5_000, 10, 20],
                [third, 1, 21, 30],
                [third + 2, 5_000, 31, 40],
            ])
        };
        assert_eq!(with_third(id + 4), Some(vec![id, id + 2, id + 4, id + 6]));
        assert_eq!(with_third(2 * id), None);
    }

    #[test]
    fn the_last_journal_of_a_writer_is_the_head_even_if_it_has_the_older_epoch() {
        let id = 1 << 30;
        let newest = |third| {
            let spans = [[id, 1, 1, 9], [id + 2, 5_000, 10, 20], [third, 1, 21, 30]];
            let spans = spans.each_ref().map(span);
            heads(&spans, &predecessors(&spans, &ContinuedHeads::new()))[0]
        };
        assert_eq!(newest(id + 4), (2, Epoch(5_000)));
        // This one is from another writer, whose work the restore has undone.
        assert_eq!(newest(2 * id), (1, Epoch(5_000)));
    }

    #[test]
    fn a_checkpoint_that_a_restore_has_undone_is_left_out() {
        assert_eq!(
            chain(&[[3, 1, 0, 12], [7, 1, 0, 30], [900, 50, 13, 20]]),
            Some(vec![3, 900])
        );
    }

    #[test]
    fn what_a_former_writer_did_not_commit_is_left_out() {
        assert_eq!(
            chain(&[
                [1, 1, 1, 9],
                [3, 1, 10, 20],
                [4, 1, 0, 25],
                [5, 2, 10, 20],
                [6, 2, 21, 22]
            ]),
            Some(vec![1, 5, 6])
        );
    }
}
