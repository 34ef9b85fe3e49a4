//! The task that keeps pinned data local: it fetches what joins a pin, and what the cache had to give up.
//!
//! Asking the cache about data reads its files. So after a write, the task asks only about the new data. It asks about
//! all data only when the size of the cache has changed, and rations that by the time it takes.

use super::Pins;
use super::fill::{FillError, FillRequest};
use super::set::PinsView;
use crate::data_ranges::DataRanges;
use qsfs_fs::store_api::StoreError;
use qsfs_proto::backoff::Backoff;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The pauses after a failed fetch.
const AFTER_FAILURE: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
/// The pauses after fetched data has found no room. They grow longer, because such an attempt wastes the link.
const AFTER_NO_ROOM: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(600));
/// The time between two looks at data that a follower has only from the tail.
const TAIL_LOOK_EVERY: Duration = Duration::from_secs(1);
/// The shortest time between two looks at the size of the cache.
const CHECK_PAUSE_MIN: Duration = Duration::from_secs(5);
/// A check of all pinned data waits this many times as long as the last check took.
const CHECK_PAUSE_FACTOR: u32 = 100;

/// Figures of which at least one changes when pinned data is lost, or when more of it fits.
#[derive(Debug, PartialEq, Eq)]
struct CacheFigures {
    datafile_bytes: u64,
    read_cache_bytes: u64,
    admitted_bytes: u64,
}

/// What the task knows about the cache.
#[derive(Default)]
struct Verified {
    /// Pinned data that was found to be local.
    data: Arc<DataRanges>,
    /// The figures at the last check of all data, and the earliest time of the next check.
    check: Option<(CacheFigures, Instant)>,
}

/// Why an attempt has left pinned data missing.
enum Shortfall {
    Failure,
    NoRoom,
}

impl Pins {
    /// Fetches pinned data whenever some of it may be missing.
    pub(super) async fn keep_local(self: Arc<Self>) {
        loop {
            tokio::select! {
                () = self.keep_present_pins() => {}
                () = self.requested.notified() => {}
            }
        }
    }

    async fn keep_present_pins(self: &Arc<Self>) {
        let mut views = self.view.subscribe();
        let mut verified = Verified::default();
        let mut after_failure = AFTER_FAILURE;
        let mut after_no_room = AFTER_NO_ROOM;
        loop {
            let view = Arc::clone(&views.borrow_and_update());
            match self.fetch_pinned(&view, &mut verified).await {
                Err(Shortfall::Failure) => tokio::time::sleep(after_failure.next_pause()).await,
                Err(Shortfall::NoRoom) => tokio::time::sleep(after_no_room.next_pause()).await,
                Ok(()) => {
                    after_failure.reset();
                    after_no_room.reset();
                    *self.problem.lock() = None;
                    let has_tail_data = verified.data.bytes() < view.kept.bytes();
                    tokio::select! {
                        _ = views.changed() => {}
                        () = tokio::time::sleep(TAIL_LOOK_EVERY), if has_tail_data => {}
                        () = self.until_check_is_due(&mut verified), if view.bytes > 0 => {}
                    }
                }
            }
        }
    }

    async fn until_check_is_due(self: &Arc<Self>, verified: &mut Verified) {
        while let Some((known, earliest)) = &mut verified.check {
            tokio::time::sleep_until((*earliest).into()).await;
            let figures = self.blocking(Self::cache_figures).await.ok();
            match figures {
                Some(figures) if figures == *known => *earliest = Instant::now() + CHECK_PAUSE_MIN,
                _ => {
                    verified.check = None;
                    // The room for pins may have changed too.
                    let _ = self
                        .blocking(|pins| pins.publish(&mut pins.set.lock()))
                        .await;
                }
            }
        }
    }

    /// Blocking.
    fn cache_figures(&self) -> CacheFigures {
        let status = self.cache.status();
        CacheFigures {
            datafile_bytes: status.evictable_bytes,
            read_cache_bytes: status.read_cache.bytes,
            admitted_bytes: self.view().bytes.min(self.cache.pinned_bytes_max()),
        }
    }

    /// Tries once to fetch the pinned data that is missing.
    async fn fetch_pinned(
        self: &Arc<Self>,
        view: &Arc<PinsView>,
        verified: &mut Verified,
    ) -> Result<(), Shortfall> {
        let began = Instant::now();
        // Writes can follow each other so closely that `until_check_is_due` never gets to the end.
        let checks_all = verified
            .check
            .as_ref()
            .is_none_or(|(_, earliest)| *earliest <= began);
        let known = match checks_all {
            true => Arc::default(),
            false => Arc::clone(&verified.data),
        };
        let pinned = Arc::clone(view);
        let planned = self.blocking(move |pins| {
            let figures = pins.cache_figures();
            let committed = pinned
                .kept
                .iter()
                .filter(|range| !pins.filler.is_from_tail(range));
            let wanted: DataRanges = committed.collect();
            let new: DataRanges = wanted.without(&known).collect();
            (figures, wanted, pins.filler.plan(&new), new)
        });
        let (figures, wanted, plan, new) = planned.await.map_err(|_| Shortfall::Failure)?;
        let pause = CHECK_PAUSE_MIN.max(began.elapsed() * CHECK_PAUSE_FACTOR);
        if !plan.is_empty() {
            self.fetch_plan(&plan, view.is_exact).await?;
            let has_stayed =
                self.blocking(move |pins| pins.filler.local_bytes(&new) == new.bytes());
            if !has_stayed.await.unwrap_or(false) {
                self.report(&FillError::NoRoom);
                return Err(Shortfall::NoRoom);
            }
        }
        verified.data = Arc::new(wanted);
        if checks_all {
            verified.check = Some((figures, Instant::now() + pause));
        }
        Ok(())
    }

    async fn fetch_plan(
        self: &Arc<Self>,
        plan: &[FillRequest],
        is_exact: bool,
    ) -> Result<(), Shortfall> {
        let mut result = Ok(());
        let mut is_outdated = false;
        let fetching = self.filler.fetch(plan, |_, outcome| {
            match &outcome {
                Ok(()) => return ControlFlow::Continue(()),
                // The files probably no longer use this data, which the next scan shows.
                Err(FillError::Store(StoreError::Released(_))) if !is_exact => is_outdated = true,
                Err(error) => self.report(error),
            }
            if matches!(outcome, Err(FillError::NoRoom)) {
                result = Err(Shortfall::NoRoom);
                return ControlFlow::Break(());
            }
            result = Err(Shortfall::Failure);
            match outcome {
                Err(FillError::Store(StoreError::Offline(_))) => ControlFlow::Break(()),
                // The attempt continues, so that one lost datafile does not keep all others away.
                _ => ControlFlow::Continue(()),
            }
        });
        fetching.await;
        if is_outdated {
            let _ = self.blocking(|pins| pins.set.lock().hurry()).await;
            self.rescheduled.notify_one();
        }
        result
    }

    fn report(&self, error: &FillError) {
        let mut problem = self.problem.lock();
        if problem.is_none() {
            tracing::warn!(%error, "some pinned data is not local; the mount keeps trying to fetch it");
        }
        *problem = Some(error.to_string());
    }
}
