//! Refuses writes that the backends have no space for. Such data must not be acknowledged, because it could never be
//! pushed.
//!
//! The free space is calculated at most a few times a second, and again when it runs out. In between, every write is
//! subtracted from the last result.

#[doc(hidden)]
pub use crate::compat::space_check::*;
use parking_lot::Mutex;
use qsfs_fs::reserve::RESERVE_PART;
pub use qsfs_fs::reserve::reserve_bytes;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// A calculated free space is used for this long before it is calculated again.
const RECALCULATE_AFTER: Duration = Duration::from_millis(250);
/// A datafile takes at most `1 / DATAFILE_PART` of a volume, so that compaction can copy several into the reserve.
const DATAFILE_PART: u64 = 4 * RESERVE_PART;
/// A datafile may have this size however small the volume is.
const DATAFILE_BYTES_MIN: u64 = 1 << 20;
/// Space is low if less than `1 / LOW_PART` of the volume is free.
const LOW_PART: u64 = 8;
/// The volume is nearly full if less than `1 / NEARLY_FULL_PART` of it is free.
const NEARLY_FULL_PART: u64 = 32;
/// A write that waits for space is repeated more often than this.
const WAITING_FOR: Duration = Duration::from_secs(3);
/// Writes stop waiting for compaction when nothing has been pushed for this long. They would fail after twice as long.
const COMPACTION_PATIENCE: Duration = Duration::from_secs(30);
/// They also stop after this long without room, because the pushes may not be those of compaction.
const COMPACTION_WAIT_MAX: Duration = Duration::from_secs(600);

/// The last write that was refused although room can be made, until it is accepted or given up.
#[derive(Debug, Default)]
pub(crate) struct WaitingWrite(Mutex<Option<(Instant, u64)>>);

impl WaitingWrite {
    pub(crate) fn note_refused(&self, bytes: u64) {
        *self.0.lock() = Some((Instant::now(), bytes));
    }

    pub(crate) fn note_ended(&self, bytes: u64) {
        self.0
            .lock()
            .take_if(|(_, waiting_bytes)| *waiting_bytes <= bytes);
    }

    pub(crate) fn bytes(&self) -> Option<u64> {
        let (at, bytes) = (*self.0.lock())?;
        (at.elapsed() < WAITING_FOR).then_some(bytes)
    }
}

/// Decides whether a write waits that the disks would take, but only below the policy, while deleted data takes the
/// room at the policy. The write goes on if that room does not return.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CompactionWait {
    /// No write waits.
    #[default]
    Idle,
    /// At this time, compaction had nothing to offer.
    Useless(Instant),
    Waiting {
        begun: Instant,
        /// When the wait began, or something was last pushed.
        progressed: Instant,
        /// When a write last asked.
        asked: Instant,
    },
    /// Compaction was too slow. That was last confirmed at this time, and holds until it has nothing to offer.
    GivenUp(Instant),
}

impl CompactionWait {
    /// Whether a write may go on without a new calculation of the room.
    pub(crate) fn lets_pass(self, now: Instant) -> bool {
        matches!(self, Self::Useless(at) | Self::GivenUp(at) if now - at < RECALCULATE_AFTER)
    }

    /// Notes a write that has no room at the policy, and returns whether it must wait.
    pub(crate) fn must_wait(&mut self, room_returns: bool, is_pushing: bool, now: Instant) -> bool {
        *self = match *self {
            _ if !room_returns => Self::Useless(now),
            Self::GivenUp(_) => Self::GivenUp(now),
            Self::Waiting {
                begun,
                progressed,
                asked,
            } if now - asked < WAITING_FOR => {
                let progressed = if is_pushing { now } else { progressed };
                match now - progressed < COMPACTION_PATIENCE && now - begun < COMPACTION_WAIT_MAX {
                    true => Self::Waiting {
                        begun,
                        progressed,
                        asked: now,
                    },
                    false => Self::GivenUp(now),
                }
            }
            _ => Self::Waiting {
                begun: now,
                progressed: now,
                asked: now,
            },
        };
        matches!(self, Self::Waiting { .. })
    }
}

#[derive(Debug, Clone, Copy)]
struct RemainingSpace {
    at: Instant,
    left_bytes: u64,
}

/// Free space of the volume, checked and reduced by every write.
#[derive(Debug, Default)]
pub struct SpaceCheck {
    free_space: Mutex<Option<RemainingSpace>>,
    /// Bytes that compaction has reserved with its [`SpaceClaim`].
    claimed_bytes: AtomicU64,
}

/// Space that is reserved for the copies that compaction has planned. If writes could take it too, the backends could
/// become so full that the journal which releases dead data is never pushed.
#[derive(Debug)]
pub(crate) struct SpaceClaim<'a>(&'a AtomicU64);

impl SpaceClaim<'_> {
    /// Reduces the claim by a copy that was written. That copy now counts as unpushed data.
    pub(crate) fn used(&mut self, bytes: u64) {
        let left = self.0.load(Ordering::Acquire).saturating_sub(bytes);
        self.0.store(left, Ordering::Release);
    }
}

impl Drop for SpaceClaim<'_> {
    fn drop(&mut self) {
        self.used(u64::MAX);
    }
}

/// Space of a volume for file contents, as plaintext. Data that is not pushed yet counts as used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VolumeSpace {
    /// Total size: the used and the unused bytes together.
    pub total_bytes: u64,
    /// Bytes that can still be written.
    pub left_bytes: u64,
}

impl VolumeSpace {
    /// Size of the largest datafile that can be compacted when the volume is full.
    pub(crate) fn datafile_bytes_max(self) -> u64 {
        (self.total_bytes / DATAFILE_PART).max(DATAFILE_BYTES_MIN)
    }

    /// Returns the bytes that files may not fill. This reserve exists because compaction must write copies before it
    /// can free space.
    pub(crate) fn reserve_bytes(self, datafile_bytes: u64) -> u64 {
        // After a new storage limit, the size of datafiles follows only with the next poll of the volume.
        let datafile_bytes = datafile_bytes.min(self.datafile_bytes_max());
        reserve_bytes(self.total_bytes).max(datafile_bytes.saturating_mul(2))
    }

    /// Whether so little is free that compaction has priority over other work.
    pub(crate) const fn is_low(self) -> bool {
        self.left_bytes < self.total_bytes / LOW_PART
    }

    /// Whether so little is free that compaction should reclaim all dead bytes.
    pub(crate) const fn is_nearly_full(self) -> bool {
        self.left_bytes < self.total_bytes / NEARLY_FULL_PART
    }
}

/// Returns `bytes * part / whole` without overflow. A `whole` of 0 counts as 1.
pub(crate) fn scale(bytes: u64, part: u64, whole: u64) -> u64 {
    let scaled = u128::from(bytes) * u128::from(part) / u128::from(whole).max(1);
    u64::try_from(scaled).unwrap_or(u64::MAX)
}

impl SpaceCheck {
    /// Claims `bytes` if `room` returns at least that much. There can be only one claim at a time.
    pub(crate) fn claim(&self, bytes: u64, room: impl FnOnce() -> u64) -> Option<SpaceClaim<'_>> {
        let mut known = self.free_space.lock();
        *known = None;
        (bytes <= room()).then(|| {
            self.claimed_bytes.store(bytes, Ordering::Release);
            SpaceClaim(&self.claimed_bytes)
        })
    }

    /// Subtracts `bytes` from the free space and returns true, or returns false if they do not fit. `count` calculates
    /// the free space again. If it returns `None`, every write is accepted: a client that knows no backends yet writes
    /// locally.
    pub fn admit(&self, bytes: u64, count: impl Fn() -> Option<u64>) -> bool {
        let mut known = self.free_space.lock();
        if let Some(fresh) = known.as_mut()
            && fresh.at.elapsed() < RECALCULATE_AFTER
            && fresh.left_bytes >= bytes
        {
            fresh.left_bytes -= bytes;
            return true;
        }
        let claimed_bytes = self.claimed_bytes.load(Ordering::Acquire);
        let Some(left_bytes) = count().map(|left| left.saturating_sub(claimed_bytes)) else {
            return true;
        };
        let fits = left_bytes >= bytes;
        *known = Some(RemainingSpace {
            at: Instant::now(),
            left_bytes: if fits { left_bytes - bytes } else { left_bytes },
        });
        fits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For seconds after a small storage limit was set, the reserve was larger than the volume and all writes failed.
    #[test]
    fn the_reserve_fits_a_volume_that_has_just_shrunk() {
        let space = VolumeSpace {
            total_bytes: 20 << 20,
            left_bytes: 19 << 20,
        };
        assert!(space.reserve_bytes(64 << 20) < space.total_bytes / 2);
    }

    #[test]
    fn writes_wait_for_compaction_only_while_it_makes_progress() {
        let start = Instant::now();
        let mut wait = CompactionWait::default();
        let mut ask = |second, room_returns, is_pushing| {
            wait.must_wait(
                room_returns,
                is_pushing,
                start + Duration::from_secs(second),
            )
        };
        assert!((0..100).all(|second| ask(second, true, true)));
        assert!((100..129).all(|second| ask(second, true, false)));
        assert!(!ask(129, true, false));
        assert!(!ask(130, true, true), "these are the pushes of the writes");
        assert!(!ask(131, false, true));
        assert!(ask(132, true, false), "more was deleted");
        assert!(ask(500, true, false), "the former write has gone");
        assert!((501..1100).all(|second| ask(second, true, true)));
        assert!(!ask(1100, true, true), "the pushes free nothing");
    }

    #[test]
    fn writes_reduce_the_free_space_until_it_runs_out() {
        let check = SpaceCheck::default();
        let counted = std::cell::Cell::new(0);
        let count = |left| {
            let counted = &counted;
            move || {
                counted.set(counted.get() + 1);
                Some(left)
            }
        };
        assert!(check.admit(60, count(100)));
        assert!(check.admit(30, count(0)), "from the first result");
        assert_eq!(counted.get(), 1);
        assert!(!check.admit(30, count(29)), "calculated again");
        assert!(check.admit(30, count(30)), "space was freed");
        assert_eq!(counted.get(), 3);
        assert!(check.admit(u64::MAX, || None), "no backend is known");
    }

    /// A fast writer and compaction both took the same free space. The backends filled up, and the volume never
    /// recovered.
    #[test]
    fn writes_leave_the_claimed_space_to_compaction() {
        let check = SpaceCheck::default();
        assert!(check.admit(10, || Some(100)));
        assert!(check.claim(91, || 90).is_none());
        let mut claim = check.claim(60, || 90).expect("it fits");
        assert!(!check.admit(31, || Some(90)));
        claim.used(20);
        assert!(!check.admit(31, || Some(70)));
        assert!(check.admit(30, || Some(70)));
        drop(claim);
        assert!(check.admit(40, || Some(40)));
    }
}
