//! `qsfs cache warm`: fetches a tree once. It keeps no state, because a second run finds what the first one fetched.

use super::fill::{FillError, FillRequest};
use super::set::check_fit;
use super::tree::TreeData;
use super::{PinError, Pins, tree_root};
use crate::control::{LocalContents, Progress, Warmed};
use crate::data_ranges::DataRanges;
use crate::store::usage::BLOCK_BYTES;
use parking_lot::Mutex;
use qsfs_fs::store_api::StoreError;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The time between two reports of the progress. A client that has gone away is noticed at the next report.
const PROGRESS_EVERY: Duration = Duration::from_millis(200);
/// The number of requests that may fail in a row before the cluster counts as unreachable.
const FAILURES_MAX: u32 = 100;
/// No more failures count for one datafile, so that some lost datafiles do not keep the others away.
const FAILURES_PER_DATAFILE: u32 = 4;
/// How often the tree is scanned if its data was released in the meantime, because files were removed or compacted.
const SCANS_MAX: u32 = 3;

/// A scanned tree, and what is missing of it.
struct WarmingPlan {
    tree: TreeData,
    requests: Vec<FillRequest>,
    /// Data that is local now, but that a follower may drop before the requests are done.
    from_tail: DataRanges,
    protection: Protection,
}

/// Keeps the blocks of a tree in the cache like a pin, until it is dropped. Otherwise the end of the tree would evict
/// its beginning, because copies that were read twice go later.
struct Protection {
    pins: Arc<Pins>,
    blocks: Arc<DataRanges>,
}

impl Protection {
    fn new(pins: Arc<Pins>, blocks: DataRanges) -> Self {
        let blocks = Arc::new(blocks);
        pins.change_warming(|trees| trees.push(Arc::clone(&blocks)));
        Self { pins, blocks }
    }
}

impl Drop for Protection {
    fn drop(&mut self) {
        self.pins
            .change_warming(|trees| trees.retain(|tree| !Arc::ptr_eq(tree, &self.blocks)));
    }
}

impl Pins {
    /// Fetches the data of a file or tree that is not local. Dropping the future stops the work.
    pub(crate) async fn warm(
        self: &Arc<Self>,
        path: PathBuf,
        tell: &(dyn Fn(Progress) + Send + Sync),
    ) -> Result<Warmed, PinError> {
        let progress = Mutex::new(Progress::default());
        let reporting = async {
            loop {
                tokio::time::sleep(PROGRESS_EVERY).await;
                tell(progress.lock().clone());
            }
        };
        let warming = async {
            for _ in 1..SCANS_MAX {
                match self.warm_once(&path, &progress).await {
                    Err(PinError::Fetch {
                        source: FillError::Store(StoreError::Released(_)),
                        ..
                    }) => {}
                    outcome => return outcome,
                }
            }
            self.warm_once(&path, &progress).await
        };
        tokio::select! {
            outcome = warming => outcome,
            () = self.cancelled.cancelled() => Err(PinError::Interrupted),
            never = reporting => never,
        }
    }

    fn change_warming(&self, change: impl FnOnce(&mut Vec<Arc<DataRanges>>)) {
        let mut warming = self.warming.lock();
        change(&mut warming);
        self.protect(&self.view(), &warming);
    }

    async fn warm_once(
        self: &Arc<Self>,
        path: &Path,
        progress: &Mutex<Progress>,
    ) -> Result<Warmed, PinError> {
        let WarmingPlan {
            tree,
            requests,
            from_tail,
            protection,
        } = self.plan_warming(path.to_owned()).await?;
        self.fetch_once(&requests, progress).await?;
        let dropped = self.blocking(move |pins| pins.filler.plan(&from_tail));
        self.fetch_once(&dropped.await?, progress).await?;
        if tree.lost_bytes > 0 {
            return Err(PinError::Lost(tree.lost_bytes));
        }
        let contents = self.blocking(move |pins| LocalContents {
            files: tree.files,
            bytes: tree.ranges.bytes(),
            local_bytes: pins.filler.local_bytes(&tree.ranges),
        });
        let contents = contents.await?;
        drop(protection);
        Ok(Warmed {
            contents,
            fetched_bytes: progress.lock().done_bytes,
        })
    }

    async fn plan_warming(self: &Arc<Self>, path: PathBuf) -> Result<WarmingPlan, PinError> {
        let cancelled = self.cancelled.child_token();
        let _stops_scan = cancelled.clone().drop_guard();
        let owner = Arc::clone(self);
        let planned = self.blocking(move |pins| {
            // Right after the start, the pins and the room for them are not known yet.
            pins.update();
            pins.rescheduled.notify_one();
            let root = tree_root(&pins.filesystem, &path)?;
            let tree = TreeData::scan(pins.filesystem.namespace(), root, &cancelled)?;
            let from_tail = tree
                .ranges
                .iter()
                .filter(|range| pins.filler.is_from_tail(range))
                .collect();
            let protection = Protection::new(owner, tree.ranges.in_blocks(BLOCK_BYTES));
            let requests = pins.filler.plan(&tree.ranges);
            // The end of a tree that does not fit would evict its beginning.
            if !requests.is_empty() {
                let pinned = pins.view().kept_blocks.clone();
                check_fit(
                    &path,
                    &protection.blocks,
                    pinned,
                    pins.cache.pinned_bytes_max(),
                )?;
            }
            Ok(WarmingPlan {
                tree,
                requests,
                from_tail,
                protection,
            })
        });
        planned.await?
    }

    async fn fetch_once(
        &self,
        plan: &[FillRequest],
        progress: &Mutex<Progress>,
    ) -> Result<(), PinError> {
        let mut left_bytes: u64 = plan.iter().map(|request| request.bytes).sum();
        {
            let mut progress = progress.lock();
            progress.total_bytes = progress.done_bytes + left_bytes;
        }
        let mut last_failure = None;
        let mut failures = 0;
        let mut by_datafile = BTreeMap::<_, u32>::new();
        let fetching = self.filler.fetch(plan, |request, outcome| {
            match outcome {
                Ok(()) => {
                    failures = 0;
                    left_bytes -= request.bytes;
                    progress.lock().done_bytes += request.bytes;
                }
                Err(error) => {
                    let of_datafile = by_datafile.entry(request.datafile).or_default();
                    *of_datafile += 1;
                    // Further data would find no room either.
                    failures += if matches!(error, FillError::NoRoom) {
                        FAILURES_MAX
                    } else {
                        u32::from(*of_datafile <= FAILURES_PER_DATAFILE)
                    };
                    last_failure = Some(error);
                }
            }
            match failures < FAILURES_MAX {
                true => ControlFlow::Continue(()),
                false => ControlFlow::Break(()),
            }
        });
        fetching.await;
        last_failure.map_or(Ok(()), |source| {
            Err(PinError::Fetch {
                bytes: left_bytes,
                source,
            })
        })
    }
}
