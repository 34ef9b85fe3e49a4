//! Remembers which certificate holds the lease of each volume that is written here, because only that one may write.
//!
//! Invariants:
//! - The known holder never waits. Its writes make the agent ask metad again in the background, so its right ends soon
//!   after a takeover, and an idle volume causes no traffic.
//! - Any other writer waits for the answer to a question that was asked after its request arrived. Requests share the
//!   questions about a volume, of which one runs at a time.
//! - While metad is away, the known holder goes on. If no holder is known, every writer does.

use futures::future::BoxFuture;
use parking_lot::Mutex;
use qsfs_proto::api::MetadError;
use qsfs_zstor::id::VolumeId;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};

/// Time after which a write of the known holder makes the agent ask again.
const REFRESH_AFTER: Duration = Duration::from_secs(2);
/// Shortest time between two questions about one volume.
const QUESTION_GAP: Duration = Duration::from_millis(100);
/// Maximum number of volumes that are remembered.
const VOLUMES_MAX: usize = 4_096;

/// Asks metad for the name of the holder, as [`qsfs_proto::client::MetadClient::lease_holder`] does.
pub(crate) type AskHolder =
    Box<dyn Fn(VolumeId) -> BoxFuture<'static, Result<Option<String>, MetadError>> + Send + Sync>;

/// Why a certificate may not write a volume now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum WriteRefusal {
    #[error("this certificate does not hold the lease of the volume")]
    NotHolder,
    #[error("the volume does not exist")]
    NoVolume,
    #[error(
        "the agent cannot reach metad to learn whether this certificate holds the lease of the volume; try again"
    )]
    Unconfirmed,
}

/// An answer of metad.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Holder {
    /// The name is empty if nobody holds the lease.
    Named(String),
    /// The lease was granted without a record of the name, so an earlier name is no longer right.
    Unrecorded,
    NoVolume,
}

impl Holder {
    fn check(&self, name: &str) -> Result<(), WriteRefusal> {
        match self {
            Self::Named(holder) if holder != name => Err(WriteRefusal::NotHolder),
            Self::Named(_) | Self::Unrecorded => Ok(()),
            Self::NoVolume => Err(WriteRefusal::NoVolume),
        }
    }
}

/// What the agent knows of the lease of one volume.
#[derive(Debug)]
struct KnownLease {
    /// The newest answer, and when its question was asked.
    answer: Option<(Holder, Instant)>,
    /// When the first write of the volume arrived.
    since: Instant,
    /// When the last question that has ended was asked, whether or not metad answered it.
    asked_at: Option<Instant>,
    is_asking: bool,
}

impl KnownLease {
    /// Decides a write that arrived at `arrived`. `None` means that it waits for the next answer.
    fn decide(&self, name: &str, arrived: Instant) -> Option<Result<(), WriteRefusal>> {
        let (holder, asked_at) = self.answer.as_ref()?;
        let checked = holder.check(name);
        (checked.is_ok() || *asked_at >= arrived).then_some(checked)
    }
}

type SharedLease = Arc<watch::Sender<KnownLease>>;

/// The holders of the leases, by volume.
pub(crate) struct LeaseHolders {
    ask: Arc<AskHolder>,
    volumes: Mutex<HashMap<VolumeId, SharedLease>>,
}

impl LeaseHolders {
    pub(crate) fn new(ask: AskHolder) -> Self {
        Self {
            ask: Arc::new(ask),
            volumes: Mutex::default(),
        }
    }

    /// Checks that the certificate with this name may write the volume. Waits at most `patience` for metad.
    pub(crate) async fn check(
        &self,
        volume: VolumeId,
        name: &str,
        patience: Duration,
    ) -> Result<(), WriteRefusal> {
        let arrived = Instant::now();
        let lease = self.lease_of(volume).ok_or(WriteRefusal::Unconfirmed)?;
        let mut changes = lease.subscribe();
        loop {
            let (decided, is_known, since) = {
                let known = changes.borrow_and_update();
                (
                    known.decide(name, arrived),
                    known.answer.is_some(),
                    known.since,
                )
            };
            // Only the first writes of a volume wait for a metad that has never answered.
            let deadline = if is_known { arrived } else { since } + patience;
            let is_late = Instant::now() >= deadline;
            let unanswered = if is_known {
                Err(WriteRefusal::Unconfirmed)
            } else {
                Ok(())
            };
            if let Some(checked) = decided.or(is_late.then_some(unanswered)) {
                self.ask_unless_recent(volume, &lease, REFRESH_AFTER);
                return checked;
            }
            self.ask_unless_recent(volume, &lease, Duration::ZERO);
            // The next round looks at the deadline.
            drop(timeout_at(deadline, changes.changed()).await);
        }
    }

    /// The entry of a volume, or `None` if there is no room for it.
    fn lease_of(&self, volume: VolumeId) -> Option<SharedLease> {
        let mut volumes = self.volumes.lock();
        if volumes.len() >= VOLUMES_MAX && !volumes.contains_key(&volume) {
            // Holders are forgotten last, so that writes to invented volumes do not push them out.
            let worth = |lease: &SharedLease| {
                let known = lease.borrow();
                (
                    matches!(known.answer, Some((Holder::Named(_), _))),
                    known.asked_at,
                )
            };
            let unused = volumes
                .iter()
                .filter(|(_, lease)| Arc::strong_count(lease) == 1);
            let (&forgotten, _) = unused.min_by_key(|(_, lease)| worth(lease))?;
            volumes.remove(&forgotten);
        }
        let lease = volumes.entry(volume).or_insert_with(|| {
            Arc::new(watch::Sender::new(KnownLease {
                answer: None,
                since: Instant::now(),
                asked_at: None,
                is_asking: false,
            }))
        });
        Some(Arc::clone(lease))
    }

    /// Starts a question, unless one is running or the last one is younger than `age`.
    fn ask_unless_recent(&self, volume: VolumeId, lease: &SharedLease, age: Duration) {
        let mut start = None;
        // Nobody is woken, because there is no news yet.
        lease.send_if_modified(|known| {
            if !known.is_asking && known.asked_at.is_none_or(|at| at.elapsed() >= age) {
                known.is_asking = true;
                start = Some(known.asked_at.map(|at| at + QUESTION_GAP));
            }
            false
        });
        let Some(not_before) = start else { return };
        let ask = Arc::clone(&self.ask);
        let lease = Arc::clone(lease);
        tokio::spawn(async move {
            if let Some(not_before) = not_before {
                sleep_until(not_before).await;
            }
            let asked_at = Instant::now();
            let holder = match ask(volume).await {
                Ok(name) => Some(name.map_or(Holder::Unrecorded, Holder::Named)),
                Err(MetadError::NoSuchVolume(_)) => Some(Holder::NoVolume),
                Err(error) => {
                    tracing::debug!(%volume, %error, "cannot ask who holds the lease");
                    None
                }
            };
            lease.send_modify(|known| {
                if let Some(holder) = holder {
                    known.answer = Some((holder, asked_at));
                }
                known.asked_at = Some(asked_at);
                known.is_asking = false;
            });
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use tokio::time::sleep;

    const VOLUME: VolumeId = VolumeId::from_bytes([1; 16]);
    const PATIENCE: Duration = Duration::from_secs(2);
    const ROUND_TRIP: Duration = Duration::from_millis(300);

    /// A distant metad. The clock of these tests is simulated.
    struct Bench {
        holders: LeaseHolders,
        answer: Arc<Mutex<Result<Option<String>, MetadError>>>,
        questions: Arc<AtomicUsize>,
    }

    impl Bench {
        fn new() -> Self {
            let answer = Arc::new(Mutex::new(Err(MetadError::NoQuorum("away".into()))));
            let questions = Arc::new(AtomicUsize::new(0));
            let present = Arc::clone(&answer);
            let count = Arc::clone(&questions);
            let holders = LeaseHolders::new(Box::new(move |_| {
                count.fetch_add(1, Ordering::Relaxed);
                let answer = present.lock().clone();
                Box::pin(async move {
                    sleep(ROUND_TRIP).await;
                    answer
                })
            }));
            Self {
                holders,
                answer,
                questions,
            }
        }

        fn grant(&self, name: &str) {
            *self.answer.lock() = Ok(Some(name.to_owned()));
        }

        async fn check(&self, name: &str) -> Result<(), WriteRefusal> {
            self.holders.check(VOLUME, name, PATIENCE).await
        }

        async fn passes_at_once(&self, name: &str) -> bool {
            let begun = Instant::now();
            self.check(name).await.is_ok() && begun.elapsed().is_zero()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_holder_is_accepted_although_an_older_answer_is_on_its_way() {
        let bench = Bench::new();
        bench.grant("a");
        let takeover = async {
            sleep(ROUND_TRIP / 2).await;
            bench.grant("b");
            bench.check("b").await
        };
        assert_eq!(tokio::join!(bench.check("a"), takeover), (Ok(()), Ok(())));
        assert_eq!(bench.check("a").await, Err(WriteRefusal::NotHolder));
    }

    #[tokio::test(start_paused = true)]
    async fn the_holder_never_waits_and_its_right_ends_after_a_takeover() {
        let bench = Bench::new();
        bench.grant("a");
        assert_eq!(bench.check("a").await, Ok(()));
        sleep(Duration::from_secs(3_600)).await;
        assert_eq!(bench.questions.load(Ordering::Relaxed), 1);
        bench.grant("b");
        assert!(bench.passes_at_once("a").await);
        sleep(2 * ROUND_TRIP).await;
        assert_eq!(bench.check("a").await, Err(WriteRefusal::NotHolder));
    }

    #[tokio::test(start_paused = true)]
    async fn refused_writers_share_their_questions() {
        let bench = Bench::new();
        *bench.answer.lock() = Err(MetadError::NoSuchVolume(VOLUME.to_string()));
        let checked = join_all((0..100).map(|_| bench.check("a"))).await;
        assert_eq!(checked, [Err(WriteRefusal::NoVolume); 100]);
        assert_eq!(bench.questions.load(Ordering::Relaxed), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn without_metad_the_known_holder_goes_on_or_else_everybody() {
        let bench = Bench::new();
        assert_eq!(bench.check("a").await, Ok(()));
        assert!(bench.passes_at_once("b").await);
        let away = bench.answer.lock().clone();
        bench.grant("a");
        sleep(2 * REFRESH_AFTER).await;
        assert_eq!(bench.check("a").await, Ok(()));
        sleep(2 * ROUND_TRIP).await;
        *bench.answer.lock() = away;
        assert_eq!(bench.check("b").await, Err(WriteRefusal::Unconfirmed));
        assert!(bench.passes_at_once("a").await);
        *bench.answer.lock() = Ok(None);
        assert_eq!(bench.check("b").await, Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn invented_volumes_do_not_push_out_a_holder() {
        let bench = Bench::new();
        bench.grant("a");
        assert_eq!(bench.check("a").await, Ok(()));
        *bench.answer.lock() = Err(MetadError::NoSuchVolume(String::new()));
        for number in 0..VOLUMES_MAX as u128 + 5 {
            let volume = VolumeId::from_bytes(number.to_le_bytes());
            let checked = bench.holders.check(volume, "b", PATIENCE).await;
            assert_eq!(checked, Err(WriteRefusal::NoVolume));
        }
        assert_eq!(bench.holders.volumes.lock().len(), VOLUMES_MAX);
        assert!(bench.passes_at_once("a").await);
    }
}
