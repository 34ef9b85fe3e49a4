//! The event in which a new disk takes shards from a full one.

use super::MixedSoak;
use crate::soak::plan::{FILLER, FilePlace, SoakStep};
use crate::wait::{holds, wait_for};
use qsfs_proto::status::{BackendStatus, Status};
use std::fs;

/// A file that makes sure that there is enough to move. No step and no other event touches it.
const BALLAST: FilePlace = FilePlace { name: 1, ..FILLER };
/// With each policy, this fills more than a tenth of the smallest backend.
const BALLAST_BYTES: u64 = 5 << 20;
/// The smallest capacity that an agent accepts.
const CAPACITY_BYTES_MIN: u64 = 16 << 20;
/// The moves that are awaited after the other event. Moves run one at a time, so a drain does the rest.
const LATER_MOVES: usize = 10;

/// Whether all datafiles meet their policy, and nothing is being repaired.
fn is_repaired(status: &Status) -> bool {
    let volume = &status.volumes[0];
    volume.below_policy == 0 && volume.to_reencode == 0 && status.resilver.pending_shards == 0
}

impl MixedSoak {
    /// Shards must move, all mounts must find them, and all datafiles must meet their policy afterwards.
    pub(super) fn rebalance(&mut self) -> anyhow::Result<()> {
        let meanwhile = self.choose(&[Self::kill_other, Self::hand_over, Self::write_files]);
        self.request(&SoakStep::Write {
            file: BALLAST,
            offset: 0,
            bytes: BALLAST_BYTES,
            // Steps do not reach this seed.
            seed: u64::from(u32::MAX) - self.report.events,
        })?;
        self.sync();
        let backends = self.wait_status("the end of repairs", is_repaired).backends;
        let full = backends.iter().max_by_key(|backend| backend.shards);
        let full = full.expect("the cluster has backends");
        self.say(format_args!(
            "  backend {} of {} gets a neighbour, and becomes small",
            full.id, full.node
        ));
        self.attach_successor(full)?;
        self.wait_status("the new disk", |status| {
            let mut usable = status.backends.iter().filter(|one| one.free_bytes > 0);
            usable.any(|one| one.node == full.node && one.id != full.id)
        });
        // A short scrub interval shortens the delay before the first move.
        self.qsfs("--local-admin scrub pause").ok();
        self.qsfs("--local-admin metad settings --scrub-interval 1s")
            .ok();
        let before = self.count_rebuilt_shards();
        wait_for("the first move", || {
            let status = self.status();
            if status.resilver.rebalancing.is_none() {
                self.shrink(full, &status);
            }
            holds(
                self.count_rebuilt_shards() > before,
                format_args!("{status:?}"),
            )
        });

        meanwhile(self)?;
        let enough = self.count_rebuilt_shards() + LATER_MOVES;
        self.wait_status(
            "further moves, and all datafiles to meet their policy",
            |status| {
                let has_ended = status.resilver.rebalancing.is_none();
                (has_ended || self.count_rebuilt_shards() >= enough) && is_repaired(status)
            },
        );
        self.say(format_args!(
            "  {} shards have moved",
            self.count_rebuilt_shards() - before
        ));
        self.expect_no_loss()?;

        // The other events expect one large backend in each location.
        self.qsfs_patiently("--local-admin metad settings --scrub-interval 1h");
        self.qsfs_patiently(format_args!(
            "--local-admin backend drain {} --apply",
            full.id
        ));
        self.finish_drain(full.id);
        self.request(&SoakStep::Remove { file: BALLAST })
    }

    /// Lowers the capacity of a backend to little more than it uses. That may have to be repeated, because shards that
    /// wait for their deletion do not count for rebalancing.
    fn shrink(&self, backend: &BackendStatus, status: &Status) {
        let BackendStatus { id, node, .. } = backend;
        for now in status.backends.iter().filter(|one| one.id == *id) {
            let bytes = (now.used_bytes / 2 * 3).max(CAPACITY_BYTES_MIN);
            if bytes < now.capacity_bytes {
                // It is refused if the backend has grown since its last report.
                self.qsfs(format_args!(
                    "backend resize {id} {}KiB --data ~/dev/{node}/data --apply",
                    bytes >> 10
                ));
            }
        }
    }

    /// The number of shards that agents have rebuilt or moved. The numbers of shards in the status cannot tell a move
    /// from a push and a release.
    fn count_rebuilt_shards(&self) -> usize {
        let count = |location| {
            let log = fs::read(self.path(&format!("~/dev/agent-loc{location}-1/log")));
            String::from_utf8_lossy(&log.unwrap_or_default())
                .matches("rebuilt shard")
                .count()
        };
        (1..=3).map(count).sum()
    }
}
