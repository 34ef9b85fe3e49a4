//! Spares a reader its questions while the owner of a tree has promised not to change it.
//!
//! A program that asks many questions in a row, as `ls -l` does, also asks for a [`Delegation`]. The reader counts its
//! time from the sending of the request and the owner from its arrival, so the reader stops using it first.

use super::SharedMount;
use super::link::DRIFT_PART;
use crate::protocol::{Answer, Delegation, Request};
use parking_lot::Mutex;
use qsfs_fs::namespace::Ino;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A reader asks for a delegation with this question of a series. A single `stat` or `tail -f` delays no owner.
const SERIES_QUESTIONS: u32 = 4;
/// A series ends if no question follows an answer within this time.
const SERIES_PAUSE: Duration = Duration::from_millis(200);
/// A delegation should last this many times as long as a question takes, so that most of its time is of use.
const LASTS_QUESTIONS: u32 = 4;
const TIME_MIN: Duration = Duration::from_secs(1);

/// What a reader knows of one tree.
#[derive(Debug, Default)]
struct ReadTree {
    /// The number of questions in the present series.
    questions: u32,
    answered_at: Duration,
    /// How long the last question has taken.
    question_time: Duration,
    /// The newest delegation, and its end.
    held: Option<(Delegation, Duration)>,
}

/// The trees that programs here are reading, by their roots.
#[derive(Debug, Default)]
pub(super) struct Delegations(Mutex<BTreeMap<Ino, ReadTree>>);

impl Delegations {
    /// Whether the owner has nothing more of this inode than a replica with its queue up to `progress`.
    pub(super) fn cover(&self, root: Ino, ino: Ino, progress: u64, now: Duration) -> bool {
        let trees = self.0.lock();
        let held = trees.get(&root).and_then(|tree| tree.held.as_ref());
        held.is_some_and(|(delegation, until)| {
            now < *until
                && progress >= delegation.position
                && !delegation.queued.iter().any(|range| range.contains(&ino.0))
        })
    }

    /// Returns for how long to request a delegation beside the next question, if that is worth it.
    fn wanted_time(&self, root: Ino, now: Duration) -> Option<Duration> {
        let trees = self.0.lock();
        let tree = trees.get(&root)?;
        let goes_on = tree.held.is_some()
            || (tree.questions + 1 >= SERIES_QUESTIONS && now < tree.answered_at + SERIES_PAUSE);
        goes_on.then(|| TIME_MIN.max(tree.question_time * LASTS_QUESTIONS))
    }

    fn note_answer(
        &self,
        root: Ino,
        (asked_at, now): (Duration, Duration),
        granted: Option<Delegation>,
    ) {
        let mut trees = self.0.lock();
        let tree = trees.entry(root).or_default();
        tree.questions = tree.questions.saturating_add(1);
        (tree.answered_at, tree.question_time) = (now, now - asked_at);
        if let Some(delegation) = granted {
            let until = asked_at + delegation.time - delegation.time / DRIFT_PART;
            tree.held = Some((delegation, until));
        }
    }

    /// Forgets the trees whose series have ended.
    fn forget_unread(&self, now: Duration) {
        self.0.lock().retain(|_, tree| {
            tree.held.take_if(|(_, until)| now >= *until + SERIES_PAUSE);
            tree.held.is_some() || now < tree.answered_at + SERIES_PAUSE
        });
    }
}

impl SharedMount {
    /// Awaits a question to the owner of a tree, and requests a delegation meanwhile if the question is one of many.
    pub(super) async fn ask_in_series<T>(&self, root: Ino, question: impl Future<Output = T>) -> T {
        let asked_at = self.host.now();
        self.delegations.forget_unread(asked_at);
        let requesting = async {
            let time = self.delegations.wanted_time(root, asked_at)?;
            let link = self.state.lock().contact.link.clone();
            let link = link.filter(|link| link.knows_delegations.load(Ordering::Relaxed))?;
            match link.ask(Request::Delegation(root, time)).await?.answer {
                Answer::Delegation(delegation) => Some(delegation),
                _ => None,
            }
        };
        let (answer, granted) = tokio::join!(question, requesting);
        let times = (asked_at, self.host.now());
        self.delegations.note_answer(root, times, granted);
        answer
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOT: Ino = Ino(10);

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn only_a_series_of_questions_asks_for_a_delegation() {
        for (every_ms, expected) in [(100, 3), (1_000, 0)] {
            let delegations = Delegations::default();
            let asks = (0..6).map(|number| at(number * every_ms)).filter(|now| {
                delegations.forget_unread(*now);
                let is_wanted = delegations.wanted_time(ROOT, *now).is_some();
                delegations.note_answer(ROOT, (*now, *now + at(80)), None);
                is_wanted
            });
            assert_eq!(asks.count(), expected);
        }
    }

    #[test]
    fn a_delegation_counts_from_its_request_and_leaves_out_what_is_queued() {
        let delegations = Delegations::default();
        let delegation = Delegation {
            time: at(1_000),
            position: 7,
            queued: vec![10..11, 20..30],
        };
        delegations.note_answer(ROOT, (at(0), at(500)), Some(delegation));
        let covers = |ino, progress, ms| delegations.cover(ROOT, Ino(ino), progress, at(ms));
        assert!(covers(11, 7, 900));
        assert!(!covers(11, 6, 900) && !covers(11, 7, 990));
        assert!(!covers(10, 7, 900) && !covers(29, 7, 900));
    }
}
