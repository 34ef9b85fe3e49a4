//! The part of `qsfs cache export` and `qsfs cache discard` that concerns the pushes of a takeover's losing side.

use crate::output::notice;
use anyhow::Context as _;
use qsfs_admin::connection::ClusterConnection;
use qsfs_fuse_client::run::MountOptions;
use qsfs_proto::api::Mutation;
use qsfs_proto::internal::VolumeFork;
use qsfs_recovery::internal::{ForkCheck, ForkReader};
use qsfs_volume::store::layout::StateDir;
use qsfs_zstor::id::{DatafileId, Epoch, VolumeId};
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long an export waits for the search of a home that has just returned.
const SEARCH_WAIT_MAX: Duration = Duration::from_secs(15);
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Runs beside a mount, and ends the findings about a losing side that has lost nothing.
pub(crate) async fn check(options: MountOptions) {
    let check = ForkCheck {
        state_dir: StateDir::new(options.state_dir),
        cluster_file: options.cluster_file,
    };
    check.run().await;
}

/// Returns the forks that have stranded journals.
pub(super) async fn stranded(reader: &ForkReader) -> anyhow::Result<Vec<VolumeFork>> {
    let deadline = Instant::now() + SEARCH_WAIT_MAX;
    let mut found = reader.forks().await?;
    while found.unsearched > 0 && Instant::now() < deadline {
        sleep(LOOK_EVERY).await;
        found = reader.forks().await?;
    }
    if found.unsearched > 0 {
        notice(&format!(
            "{} backends were not searched since the last takeover; `qsfs status` reports what is found on them",
            found.unsearched
        ));
    }
    found.forks.retain(|fork| !fork.stranded.is_empty());
    Ok(found.forks)
}

/// Returns the newest journal of each stranded history, with the epoch of the takeover that has left it behind.
pub(super) async fn newest_journals(
    connection: &ClusterConnection,
    volume: VolumeId,
) -> anyhow::Result<Vec<(Epoch, DatafileId)>> {
    let forks = connection.client().forks(volume).await?.forks;
    Ok(forks
        .iter()
        .filter_map(|fork| Some((fork.epoch, *fork.stranded.last()?)))
        .collect())
}

/// What this user has exported of the stranded histories of a volume, with a kit or with any state directory.
pub(super) struct ForkNotes(PathBuf);

impl ForkNotes {
    /// Returns `None` if this user has no directory for local data.
    pub(super) fn of(connection: &ClusterConnection, volume: VolumeId) -> Option<Self> {
        let dir = connection.state_dir().ok()?;
        Some(Self(dir.join("exported").join(volume.to_string())))
    }

    fn path(&self, fork: Epoch) -> PathBuf {
        self.0.join(format!("takeover-{fork}"))
    }

    /// Notes that an export has begun, or that it has all changes up to a journal.
    pub(super) fn note(&self, fork: Epoch, journal: Option<DatafileId>) -> anyhow::Result<()> {
        let path = self.path(fork);
        if journal.is_none() && path.exists() {
            return Ok(());
        }
        let text = journal.map(|journal| journal.to_string());
        // The directories above also get the kits of this user.
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.0)
            .and_then(|()| std::fs::write(&path, text.unwrap_or_default()))
            .with_context(|| format!("writing {}", path.display()))
    }

    /// Whether an export has begun, but lacks some of the changes up to this journal.
    pub(super) fn has_left_out(&self, fork: Epoch, journal: DatafileId) -> bool {
        std::fs::read_to_string(self.path(fork)).is_ok_and(|text| text != journal.to_string())
    }
}

fn export_note(state: &StateDir, journal: DatafileId) -> PathBuf {
    state.exported().join(format!("journal-{journal}"))
}

/// Notes a complete export, so that a discard in this state directory includes that history.
pub(super) fn note_exported(state: &StateDir, journal: DatafileId) -> std::io::Result<()> {
    std::fs::create_dir_all(state.exported())?;
    std::fs::write(export_note(state, journal), "")
}

/// Returns the newest journal of each history that was exported with this state directory.
pub(super) fn exported(state: &StateDir) -> Vec<DatafileId> {
    let notes = std::fs::read_dir(state.exported())
        .into_iter()
        .flatten()
        .flatten();
    let ids = notes.filter_map(|note| {
        note.file_name()
            .to_str()?
            .strip_prefix("journal-")?
            .parse()
            .ok()
    });
    ids.map(DatafileId).collect()
}

/// Discards the histories that end with these journals if `apply` is set, and returns the plan.
pub(super) async fn discard(
    connection: &ClusterConnection,
    volume: VolumeId,
    journals: &[DatafileId],
    apply: bool,
) -> anyhow::Result<String> {
    for &journal in journals.iter().filter(|_| apply) {
        connection
            .apply(Mutation::SettleFork {
                volume,
                journal,
                discard: true,
            })
            .await?;
    }
    let states: Vec<_> = journals
        .iter()
        .map(|journal| format!("journal-{journal}"))
        .collect();
    Ok(format!(
        "delete for good what the losing side of a takeover has pushed, with its snapshots ({})\n\
         `qsfs cache export` lists the files",
        states.join(", ")
    ))
}
