//! Orders meta datafiles into the history of a volume, by their sequence numbers. It does no I/O.

use qsfs_zstor::id::{DatafileId, Epoch};
use std::collections::BTreeMap;

/// The range of operations in a meta datafile, by their sequence numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MetaSpan {
    pub(super) id: DatafileId,
    pub(super) epoch: Epoch,
    /// The sequence number of the first operation; `None` for a checkpoint.
    pub(super) first: Option<u64>,
    pub(super) last: u64,
}

/// Maps the index of each span that can be replayed to the index of its predecessor, if the span needs one.
pub(super) type Links = BTreeMap<usize, Option<usize>>;

/// Finds the predecessor of each span. The spans must be in the order of their ids.
pub(super) fn predecessors(spans: &[MetaSpan]) -> Links {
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
            other.id < span.id && other.epoch <= span.epoch && other.last + 1 >= first
        };
        // Rank the checkpoint of a former writer lowest, because it may have operations that the new writer did not get
        // in the takeover. If that checkpoint was never committed, the journals before it are still there. Among such
        // checkpoints, prefer one that ends right before this span: a checkpoint that ends later may belong to a
        // history that a restore of metad cut off.
        let rank = |other: &MetaSpan| {
            let is_certain = other.first.is_some() || other.epoch == span.epoch;
            (
                is_certain,
                is_certain || other.last + 1 == first,
                other.epoch,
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

/// The spans to replay for this head, in order.
pub(super) fn chain_to(head: usize, spans: &[MetaSpan], links: &Links) -> Vec<MetaSpan> {
    let mut chain: Vec<_> = std::iter::successors(Some(head), |at| links[at])
        .map(|at| spans[at])
        .collect();
    chain.reverse();
    chain
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the ids that lead to the last span. A span is its id, epoch, first operation (or 0) and last operation.
    fn chain(spans: &[[u64; 4]]) -> Option<Vec<u64>> {
        let span = |&[id, epoch, first, last]: &[u64; 4]| MetaSpan {
            id: DatafileId(id),
            epoch: Epoch(epoch),
            first: (first > 0).then_some(first),
            last,
        };
        let spans: Vec<_> = spans.iter().map(span).collect();
        let links = predecessors(&spans);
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
