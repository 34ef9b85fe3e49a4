//! The kinds of events, and their order in a run.

use super::MixedSoak;
use crate::clock::find_library;
use clap::ValueEnum;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use std::fmt;
use std::path::Path;

/// What happens between file operations. Most kinds have variants, among which the seed chooses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum SoakEvent {
    /// Two S3 gateways and a shared mount write while the leading gateway is stopped or killed
    S3,
    /// Three shared mounts write together while the leading mount hands over or is killed. Two of them move
    /// directories, and one sleeps in a transaction of sqlite
    Shared,
    /// The volume is handed over to a standby
    Handover,
    /// The key is rotated, and sometimes all data is encrypted again
    Rotate,
    /// The volume gets another policy
    Policy,
    /// A backend is drained and retired
    Drain,
    /// The volume gets another name
    Rename,
    /// A directory gets or loses a quota
    Quota,
    /// The mounted snapshot is removed and replaced
    Snapshot,
    /// A snapshot is held, so that it cannot be removed
    Hold,
    /// A scrub, gc and fsck run
    Inspect,
    /// The clock of the clients jumps by hours or by a year, and a metadata node leads with a wrong clock
    Clock,
    /// A metadata node, an agent or a mount that does not write is killed
    Kill,
    /// The writer is killed, and returns or is replaced by a standby
    Crash,
    /// Another machine takes the volume from a writer that runs or sleeps
    Takeover,
    /// The backends with the tail of a dead writer are drained and retired
    DrainTail,
    /// A machine is put back to an image that was taken while it was mounted
    Revert,
    /// A copy of a state directory is mounted beside the original
    Clone,
    /// The volume returns to a snapshot
    SnapshotRestore,
    /// The volume returns to a snapshot that the schedule is about to remove, and the restore is paused or killed
    SlowRestore,
    /// The metadata is restored from an older backup, and the writer continues
    Restore,
    /// The metadata is restored from an older backup, and another machine mounts first
    RestoreTakeover,
    /// The metadata is restored from a backup whose shards were deleted after a change of the policy
    RestoreReencoded,
    /// The metadata is rebuilt from the backends
    Recover,
    /// Retention is turned on. An earlier state is mounted after another event, and the volume is rolled back to it
    Retention,
    /// A program opens the volume without a mount, follows the writer and reads all files
    Library,
    /// Files of the read cache of a running or stopped mount are damaged
    ReadCache,
    /// A new disk takes shards from a full one while another event happens
    Rebalance,
    /// The writer or the follower mounts while no metadata node runs, and joins the cluster later
    Offline,
    /// The processes of a writer with `-o noopen`, of standbys and of the follower are replaced without unmounting
    Replace,
    /// So many small pushes follow each other that a checkpoint replaces their journals
    Age,
    /// The absence of a location is announced, and its agent stops
    Away,
    /// A file is written in small parts while compaction is paused, and compaction then joins its extents
    Join,
    /// The certificate authority is replaced, and all machines follow
    Authority,
    /// A tree is moved in, also while the command is killed, and is then read through the snapshots by date
    MoveIn,
    /// A journal and a datafile are damaged on all disks, and are healed from the mirror
    Damage,
}

impl SoakEvent {
    /// All kinds.
    pub fn all() -> Vec<Self> {
        Self::value_variants().to_vec()
    }

    pub(super) fn moves_clock(self) -> bool {
        matches!(self, Self::Clock | Self::SlowRestore)
    }

    /// Whether all other kinds must cope with what this kind leaves behind, so that it comes before them.
    fn opens_round(self) -> bool {
        matches!(self, Self::S3 | Self::Shared)
    }

    /// Whether this kind checks what earlier events have left behind, so that it comes after them.
    fn closes_round(self) -> bool {
        matches!(
            self,
            Self::Retention
                | Self::Library
                | Self::ReadCache
                | Self::Rebalance
                | Self::Offline
                | Self::Replace
        )
    }

    /// Whether the volume may return to an earlier state, or give up a tail, or is recorded as recovered.
    fn may_suspend_s3(self) -> bool {
        matches!(
            self,
            Self::Crash
                | Self::Takeover
                | Self::DrainTail
                | Self::Revert
                | Self::Clone
                | Self::SnapshotRestore
                | Self::SlowRestore
                | Self::Restore
                | Self::RestoreTakeover
                | Self::RestoreReencoded
                | Self::Recover
                | Self::Retention
                | Self::Authority
        )
    }

    /// What this machine lacks for such an event.
    pub fn missing_requirement(self) -> Option<&'static str> {
        let restores_snapshot = matches!(self, Self::SnapshotRestore | Self::SlowRestore);
        if self.moves_clock() && find_library().is_none() {
            Some("libfaketime")
        } else if self == Self::Shared && !Path::new("/usr/bin/python3").exists() {
            Some("python3")
        } else if restores_snapshot && !nix::unistd::geteuid().is_root() {
            Some("root")
        } else {
            None
        }
    }

    pub(super) fn carry_out(self, soak: &mut MixedSoak) -> anyhow::Result<()> {
        for left in soak.gateway_leftovers.values_mut() {
            left.may_be_suspended |= self.may_suspend_s3();
        }
        match self {
            Self::S3 => soak.serve_s3(),
            Self::Shared => soak.share(),
            Self::Handover => soak.hand_over(),
            Self::Rotate => soak.rotate_and_hand_over(),
            Self::Policy => soak.change_policy(),
            Self::Drain => soak.drain(),
            Self::Rename => soak.rename(),
            Self::Quota => soak.change_quota(),
            Self::Snapshot => soak.remove_mounted_snapshot(),
            Self::Hold => soak.hold_snapshot(),
            Self::Inspect => soak.inspect(),
            Self::Clock => soak.move_clock(),
            Self::Kill => soak.kill_other(),
            Self::Crash => soak.crash_writer(),
            Self::Takeover => soak.take_over(),
            Self::DrainTail => soak.drain_tail(),
            Self::Revert => soak.revert_machine(),
            Self::Clone => soak.clone_machine(),
            Self::SnapshotRestore => soak.restore_snapshot(),
            Self::SlowRestore => soak.restore_snapshot_slowly(),
            Self::Restore => soak.restore_under_writer(),
            Self::RestoreTakeover => soak.restore_and_take_over(),
            Self::RestoreReencoded => soak.restore_after_reencoding(),
            Self::Recover => soak.recover_from_backends(),
            Self::Retention => soak.roll_back(),
            Self::Library => soak.read_through_library(),
            Self::ReadCache => soak.damage_read_cache(),
            Self::Rebalance => soak.rebalance(),
            Self::Offline => soak.mount_offline(),
            Self::Replace => soak.replace_processes(),
            Self::Age => soak.push_until_checkpoint(),
            Self::Join => soak.join_extents(),
            Self::Away => soak.carry_location_away(),
            Self::Damage => soak.heal_from_mirror(),
            Self::MoveIn => soak.move_in(),
            Self::Authority => soak.replace_authority(),
        }
    }
}

impl fmt::Display for SoakEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.to_possible_value().expect("no kind is hidden");
        f.write_str(value.get_name())
    }
}

/// The kinds that end each round and each run. So even a run that is too short for a whole round has them.
pub(super) fn closing(kinds: &[SoakEvent]) -> impl Iterator<Item = SoakEvent> {
    kinds.iter().copied().filter(|kind| kind.closes_round())
}

/// The endless sequence of events of a seed. Every kind has its turn before any comes again.
pub(super) fn shuffled(seed: u64, kinds: &[SoakEvent]) -> impl Iterator<Item = SoakEvent> {
    let mut random = StdRng::seed_from_u64(seed);
    let rounds = std::iter::repeat_with(move || {
        let others = kinds.iter().filter(|kind| !kind.closes_round());
        let (mut round, mut middle): (Vec<SoakEvent>, Vec<SoakEvent>) =
            others.partition(|kind| kind.opens_round());
        middle.shuffle(&mut random);
        round.extend(middle.into_iter().chain(closing(kinds)));
        round
    });
    rounds.flatten()
}
