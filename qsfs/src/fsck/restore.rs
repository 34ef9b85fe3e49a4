//! `qsfs fsck --repair --from`: restores lost datafiles before a check, and those that the check finds.

use crate::disks::{FormerKeys, GivenDisks};
use crate::output::printable;
use crate::progress;
use crate::scratch::ScratchVolume;
use anyhow::Context as _;
use clap::Args;
use qsfs_admin::history::{StateName, find_state};
use qsfs_proto::units::counted;
use qsfs_recovery::internal::{
    DatafileRestorer, FsckOutcome, MirrorSet, OutsideCopies, PieceIndex, RestoreReport,
    search_earlier_states,
};
use qsfs_volume::kit::RecoveryKit;
use qsfs_zstor::id::ClientId;
use qsfs_zstor::random::os_rng;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A check may find a lost journal, the next one lost contents, and the third a further bad shard. A disk that loses
/// all it gets must not keep the command running.
const CHECKS_MAX: usize = 4;

#[derive(Debug, Args)]
pub(super) struct RestoreArguments {
    /// With --repair: take lost data from this mirror or old disk, given as for `qsfs extract`. Repeat this for each
    #[arg(long, value_name = "SOURCE", requires = "repair")]
    from: Vec<PathBuf>,
    /// File with the key and the server of the bucket, as for `qsfs mirror` [default: the variables of AWS]
    #[arg(long, value_name = "FILE", requires = "from")]
    credentials: Option<PathBuf>,
    #[command(flatten)]
    former_keys: FormerKeys,
}

impl RestoreArguments {
    /// Returns the sources, if any are given.
    pub(super) fn find(&self, scratch: &ScratchVolume) -> anyhow::Result<Option<GivenDisks>> {
        let find = || {
            let mut given =
                GivenDisks::find(&scratch.kit, &self.from, self.credentials.as_deref())?;
            given.choose_keys(self.former_keys, None);
            Ok(given)
        };
        (!self.from.is_empty()).then(find).transpose()
    }

    /// Runs `check`. If sources are given, it is repeated for as long as they restore something.
    /// What they have of the other datafiles goes to `rests`.
    pub(super) async fn around(
        &self,
        scratch: &ScratchVolume,
        (rests, precedes_loss): (Option<&Path>, bool),
        check: impl AsyncFn() -> anyhow::Result<FsckOutcome>,
    ) -> anyhow::Result<FsckOutcome> {
        let Some(given) = self.find(scratch)? else {
            return check().await;
        };
        let dir = crate::scratch::dir_for_disks(Some(scratch.dir.path()), &given)?;
        let sources = given.open(dir.path())?;
        let copies = OutsideCopies {
            rests,
            precedes_loss,
            ..sources.copies()
        };
        let restorer = connect(scratch, copies).await?;
        let mut report = RestoreReport::default();
        restore(&restorer, &mut report).await?;
        let mut checked = check().await;
        for _ in 1..CHECKS_MAX {
            match &checked {
                Ok(outcome) if outcome.report.problems.is_empty() => break,
                Ok(_) => {}
                Err(_) => restorer.check_journals().await?,
            }
            if !restore(&restorer, &mut report).await? {
                break;
            }
            checked = check().await;
        }
        match checked {
            Ok(outcome) => {
                let saving = restorer.save_for_writer(&outcome.damaged_datafiles, &mut report);
                Box::pin(saving).await?;
                report.failing_disk = sources.index().and_then(PieceIndex::failing_disk);
                let mut outcome = FsckOutcome {
                    restore: Some(report),
                    ..outcome
                };
                if let Some(dir) = rests.filter(|_| !outcome.damaged_datafiles.is_empty()) {
                    let copies = sources.copies();
                    let searching = search_earlier_states(&copies, &outcome.lost_parts, dir);
                    outcome.earlier = Box::pin(searching).await.map_err(crate::disks::failure)?;
                }
                Ok(outcome)
            }
            Err(error) => {
                for line in lines(&report) {
                    eprintln!("{}", printable(&line));
                }
                Err(error)
            }
        }
    }
}

async fn connect<'a>(
    scratch: &ScratchVolume,
    copies: OutsideCopies<'a>,
) -> anyhow::Result<DatafileRestorer<'a>> {
    let mut metad = scratch.context.client(ClientId::random(&mut os_rng()))?;
    // Only the state itself lists the datafiles whose loss was accepted.
    if let Some(number) = scratch.options.retained_state {
        let volume = metad.volume(&scratch.options.volume).await?;
        metad = metad.at_state(find_state(&metad, &volume, StateName::Number(number)).await?);
    }
    Ok(DatafileRestorer::connect(Arc::new(metad), scratch.context.identity(), copies).await?)
}

/// Restores the datafiles whose pieces are damaged in different chunks, which no agent can do. Returns whether there
/// were any.
pub(super) async fn from_remains(scratch: &ScratchVolume) -> anyhow::Result<bool> {
    let copies = OutsideCopies {
        kit: &RecoveryKit::load(&scratch.kit)?,
        disks: None,
        mirrors: &MirrorSet::default(),
        scratch: scratch.dir.path(),
        rests: None,
        precedes_loss: false,
    };
    let restorer = connect(scratch, copies).await?;
    restore(&restorer, &mut RestoreReport::default()).await
}

async fn restore(
    restorer: &DatafileRestorer<'_>,
    report: &mut RestoreReport,
) -> anyhow::Result<bool> {
    let bar = progress::bytes("restoring");
    let progress = |done, total| {
        bar.set_length(total);
        bar.set_position(done);
    };
    let restored = Box::pin(restorer.run(report, &progress)).await;
    bar.finish_and_clear();
    restored.with_context(|| {
        format!(
            "{} and then stopped; the same command continues",
            lines(report)[0]
        )
    })
}

/// Says how many datafiles were restored, and gives each reason for the others once.
pub(super) fn lines(report: &RestoreReport) -> Vec<String> {
    let mut reasons = BTreeMap::<_, Vec<_>>::new();
    for (datafile, reason) in &report.not_restored {
        reasons.entry(reason).or_default().push(datafile);
    }
    let failed = reasons.iter().map(|(reason, datafiles)| {
        let others = match datafiles.len() - 1 {
            0 => String::new(),
            count => format!(" (and {count} more)"),
        };
        format!(
            "datafile {}{others} was not restored: {reason}",
            datafiles[0]
        )
    });
    let restored = format!(
        "restored {}",
        counted(report.restored.len() as u64, "datafile")
    );
    std::iter::once(restored).chain(failed).collect()
}
