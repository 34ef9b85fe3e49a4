//! What a user must know about the state that was found on the disks.

use crate::salvage::meta_file::UnusableMeta;
use qsfs_proto::clock::format_utc;
use qsfs_zstor::id::{DatafileId, Epoch};
use std::fmt;

/// A loss or a choice that concerns the whole state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StateRemark {
    /// The disks have pieces of journals that are newer than the state.
    NewerJournals {
        /// The number of these journals.
        count: usize,
        /// Why the oldest of them is of no use.
        reason: UnusableMeta,
    },
    /// The state has changes that follow a lost journal, or a lost entry of the tail.
    GapsPassed {
        /// The last journal before the first lost one, if there is one that `--state` can name.
        exact: Option<DatafileId>,
    },
    /// A mirror has lost a journal or a checkpoint that others follow, for this reason.
    MirrorJournalLost(String),
    /// The label or the tail proves that there were newer changes, but the disks have no piece of their journals.
    NewerChangesElsewhere,
    /// An operation of a journal cannot be carried out, so the state ends before it.
    ReplayFailed(String),
    /// The tail cannot be read to its end.
    TailDamaged,
    /// Disks are missing, and no tail on the others continues the state. Nothing shows whether the writer went on.
    TailMayBeElsewhere,
    /// The disks also hold a history that the state does not continue.
    OtherHistory {
        /// The newest journal of that history.
        journal: DatafileId,
        /// The time of its last operation, in ms since the Unix epoch, or 0 if it is unknown.
        time_ms: u64,
    },
    /// The newest history is empty, and an older one is shown instead.
    EmptyHistorySkipped,
    /// The volume was returning to a snapshot.
    RestoreUnfinished,
    /// The disks also hold the tail of an earlier writer, with changes that the state lacks.
    OtherTail {
        /// The epoch of that writer.
        epoch: Epoch,
        /// The time of its last operation, in ms since the Unix epoch.
        time_ms: u64,
    },
    /// The tail of the newest writer does not continue the state, and no label says which journal it continues.
    LaterTail {
        /// The time of its last operation, in ms since the Unix epoch.
        time_ms: u64,
    },
    /// The volume has gone on without this state, but the disks have no changes from after that.
    LeftBehind {
        /// The journal from which the volume has gone on, or 0 if it had none.
        continued: DatafileId,
    },
}

impl StateRemark {
    /// Whether changes are missing, or may be.
    pub const fn is_loss(&self) -> bool {
        match self {
            Self::NewerJournals { .. }
            | Self::GapsPassed { .. }
            | Self::MirrorJournalLost(_)
            | Self::NewerChangesElsewhere
            | Self::ReplayFailed(_)
            | Self::TailDamaged => true,
            Self::TailMayBeElsewhere
            | Self::OtherHistory { .. }
            | Self::OtherTail { .. }
            | Self::LaterTail { .. }
            | Self::LeftBehind { .. }
            | Self::EmptyHistorySkipped
            | Self::RestoreUnfinished => false,
        }
    }
}

impl fmt::Display for StateRemark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NewerJournals { count, reason } => {
                write!(f, "later changes are missing: the next journal cannot be read, because {reason}")?;
                if *count > 1 {
                    write!(f, "; {} more journals follow it", count - 1)?;
                }
                if *reason == UnusableMeta::Incomplete {
                    f.write_str(". Disks are missing or damaged, or the last push was interrupted")?;
                }
                Ok(())
            }
            Self::GapsPassed { exact } => {
                f.write_str(
                    "a part of the journal is lost, but later changes were used. Older files may be outdated, older \
                     directories may have former names, later snapshots are missing, and files without a known place \
                     are in lost+found",
                )?;
                exact.map_or(Ok(()), |id| write!(f, ". The last exact state is journal-{id}"))
            }
            Self::MirrorJournalLost(reason) => write!(
                f,
                "changes are missing, because {reason}. An earlier state may be complete; `qsfs extract --list` shows \
                 the states"
            ),
            Self::NewerChangesElsewhere => {
                f.write_str("later changes are missing: their journals are on other disks")
            }
            Self::ReplayFailed(reason) => write!(f, "later changes are missing: {reason}"),
            Self::TailDamaged => f.write_str(
                "the last changes may be missing: the tail cannot be read, or has a key that the kit lacks",
            ),
            Self::TailMayBeElsewhere => f.write_str(
                "if the volume was in use after that time, its last changes may be on a missing disk",
            ),
            Self::OtherHistory { journal, time_ms } => {
                f.write_str("the disks also hold changes that this state does not continue")?;
                if *time_ms > 0 {
                    write!(f, ", up to {}", format_utc(*time_ms))?;
                }
                write!(
                    f,
                    ". A rollback, a recovery or a takeover has left them behind. They are the state journal-{journal}"
                )
            }
            Self::OtherTail { epoch, time_ms } => write!(
                f,
                "the disks also hold unpushed changes that this state does not continue, up to {}. A recovery or a \
                 takeover has left them behind. They are in the state before-takeover-{}",
                format_utc(*time_ms),
                epoch.next()
            ),
            Self::LaterTail { time_ms } => write!(
                f,
                "the disks also hold unpushed changes of a later writer that do not continue this state, up to {}. To \
                 get them, extract again with only the disks of that writer's home",
                format_utc(*time_ms)
            ),
            Self::LeftBehind { continued } => {
                f.write_str("a takeover or a recovery has left this state behind. The volume has gone on ")?;
                match continued.0 {
                    0 => f.write_str("without files")?,
                    _ => write!(f, "from the state journal-{continued}")?,
                }
                f.write_str(". If it was changed after that, these changes are on other disks")
            }
            Self::EmptyHistorySkipped => f.write_str(
                "the volume began anew without files after this state, probably by `qsfs recover --accept-loss`",
            ),
            Self::RestoreUnfinished => f.write_str(
                "the volume was in the middle of `qsfs snapshot restore`, so some files are already those of the \
                 snapshot",
            ),
        }
    }
}
