//! `qsfs fsck --accept-loss`: shows the plan, and has the writer of the volume carry it out.

use crate::control::call_with_progress;
use crate::disks::GivenDisks;
use crate::output::{notice, printable};
use crate::scratch::ScratchVolume;
use crate::units;
use crate::volume_access::{VolumeAccess, epoch_of_mount};
use anyhow::Context as _;
use clap::Args;
use qsfs_admin::internal::ClusterChoice;
use qsfs_admin::{ClusterConnection, CommandError};
use qsfs_proto::ErrorKind;
use qsfs_proto::api::Intent;
use qsfs_proto::client::PAGE_MAX;
use qsfs_proto::status::VolumeStatus;
use qsfs_recovery::internal::FsckOutcome;
use qsfs_volume::control::requests;
use qsfs_volume::internal::{AcceptLossError, AcceptedLoss, LossConsent, gone_backends};
use qsfs_zstor::id::{DatafileId, Epoch, Stream};
use std::path::PathBuf;

/// The first version of the program that can read a volume with lost ranges.
const MARKING_VERSION: [u64; 2] = [0, 10];
/// The first version whose writer stores what the sources have without giving anything up.
const RESCUING_VERSION: [u64; 2] = [0, 11];

#[derive(Debug, Args)]
pub(super) struct AcceptArguments {
    /// Save what is left of damaged datafiles, and give the rest up. With --repair --from, those sources help
    #[arg(long, conflicts_with = "state")]
    accept_loss: bool,
    /// A lost backend that will never return, unless it was replaced; repeat this for each
    #[arg(long, value_name = "ID", requires = "accept_loss")]
    gone: Vec<u64>,
    /// State directory of the last writer, if the volume is not mounted [default: as for `qsfs mount`]
    #[arg(long, value_name = "DIR", requires = "needs_writer")]
    state_dir: Option<PathBuf>,
    /// Accept the loss although a mirror or the state directory of the last writer may have the data
    #[arg(long, requires = "accept_loss")]
    without_copies: bool,
    /// Carry out the plan of --accept-loss; without this option it is only printed
    #[arg(long, requires = "accept_loss")]
    apply: bool,
}

/// What the sources of `--repair --from` give the writer.
pub(super) struct GivenCopies {
    /// The directory through which the writer gets what they have of the damaged datafiles.
    pub(super) dir: PathBuf,
    /// How many of the sources are mirrors.
    mirrors: usize,
}

fn refusal(error: &AcceptLossError) -> anyhow::Error {
    CommandError::new(error.kind(), error.to_string()).into()
}

fn unused_copy(advice: &str) -> anyhow::Error {
    let text = format!("{advice}. To go on without that, add --without-copies");
    CommandError::new(ErrorKind::DataUnavailable, text).into()
}

/// Fails if the volume has more mirrors than were `given`. They are only counted, because a disk may be mounted at
/// another path than its copier has used.
async fn check_mirrors(scratch: &ScratchVolume, given: usize) -> anyhow::Result<()> {
    let connection = ClusterConnection::without_file(scratch.context.clone())?;
    let volumes = connection.client().status().await?.volumes;
    let known: Vec<_> = volumes
        .iter()
        .filter(|volume| volume.name == scratch.options.volume.as_str())
        .flat_map(|volume| &volume.mirrors)
        .map(|mirror| printable(&mirror.target))
        .collect();
    match &known[..] {
        _ if known.len() <= given => Ok(()),
        [only] => Err(unused_copy(&format!(
            "the mirror {only} may have the missing data. Add it with `--repair --from`"
        ))),
        _ => Err(unused_copy(&format!(
            "each of the mirrors {} may have the missing data. Give all of them, each with `--repair --from`",
            known.join(", ")
        ))),
    }
}

/// Fails if a mount of the volume is older than this version.
async fn check_versions(scratch: &ScratchVolume, version_min: [u64; 2]) -> anyhow::Result<()> {
    let connection = ClusterConnection::without_file(scratch.context.clone())?;
    let name = scratch.options.volume.as_str();
    for mount in connection.client().processes().await? {
        let version = mount
            .version
            .split('.')
            .map_while(|number| number.parse::<u64>().ok());
        anyhow::ensure!(
            mount.volume != name || version.take(2).ge(version_min),
            "a mount of {name} has version {}, which is too old for this; upgrade it first. \
                 `qsfs version --all` shows where it runs",
            mount.version
        );
    }
    Ok(())
}

/// Returns the newest epoch in which file contents were pushed. Commands and rollbacks begin later ones.
async fn epoch_of_contents(scratch: &ScratchVolume) -> anyhow::Result<Epoch> {
    let connection = ClusterConnection::without_file(scratch.context.clone())?;
    let volume = connection.volume(&scratch.options.volume).await?.id;
    let mut newest = Epoch(0);
    let mut after = DatafileId(0);
    loop {
        let listing = connection
            .client()
            .list_records(volume, Some(Stream::Data), after, PAGE_MAX);
        let page = listing.await?;
        let Some(last) = page.last() else {
            return Ok(newest);
        };
        after = last.datafile;
        newest = page
            .iter()
            .map(|record| record.epoch)
            .fold(newest, Epoch::max);
    }
}

/// Whether metad knows of a loss in any state of the volume.
async fn has_lost_data(scratch: &ScratchVolume) -> anyhow::Result<bool> {
    let connection = ClusterConnection::without_file(scratch.context.clone())?;
    let volume = connection.volume(&scratch.options.volume).await?;
    let metad = connection.client();
    let is_short = |one: &VolumeStatus| one.name == volume.name.as_str() && one.unrecorded > 0;
    Ok(!metad
        .lost_records(volume.id, DatafileId(0))
        .await?
        .is_empty()
        || metad.status().await?.volumes.iter().any(is_short))
}

/// Whether metad knows of a lost journal or checkpoint that the present needs.
async fn has_lost_names(scratch: &ScratchVolume) -> anyhow::Result<bool> {
    let connection = ClusterConnection::without_file(scratch.context.clone())?;
    let volume = connection.volume(&scratch.options.volume).await?;
    let mut first = volume.head.recover_from;
    loop {
        let page = connection.client().lost_records(volume.id, first).await?;
        match page.last() {
            None => return Ok(false),
            Some(_) if page.iter().any(|record| record.stream == Stream::Meta) => return Ok(true),
            Some(last) => first = last.datafile.next(),
        }
    }
}

fn other_version(outcome: &FsckOutcome) -> Option<String> {
    outcome.earlier.doubtful_state.map(|state| {
        format!(
            "state {state} of a mirror may have a damaged file. It was not used, because the file has changed, or the \
             state cannot be read or needs --trust-former-keys. Get the files that `qsfs fsck` lists with `qsfs \
             extract --state {state}`, and look at them"
        )
    })
}

fn lost_names_advice(name: &str) -> String {
    format!(
        "a journal or checkpoint of {name} is lost. Bring backends back, or use `qsfs fsck {name} --repair --from \
         SOURCE`. If the last writer still has its state directory, `qsfs fsck {name} --accept-loss --apply` there \
         stores all names again, and gives nothing up. Otherwise copy the files to a new volume with `qsfs extract`"
    )
}

/// Names the files whose loss was accepted.
pub(super) fn lines(outcome: &FsckOutcome) -> impl Iterator<Item = String> {
    let present = outcome
        .accepted_files
        .iter()
        .map(|path| format!("accepted loss: {path}"));
    let former = outcome.accepted_in_snapshots.iter().map(|file| {
        let noun = if file.snapshots.len() == 1 {
            "snapshot"
        } else {
            "snapshots"
        };
        format!(
            "accepted loss in {noun} {}: {}",
            file.snapshots.join(", "),
            file.path
        )
    });
    present.chain(former)
}

impl AcceptArguments {
    pub(super) const fn is_given(&self) -> bool {
        self.accept_loss
    }

    pub(super) const fn is_plan(&self) -> bool {
        self.accept_loss && !self.apply
    }

    /// Prepares for the copies that the sources have, if there are sources and the present is checked.
    pub(super) fn prepare_copies(
        &self,
        scratch: &ScratchVolume,
        sources: Option<&GivenDisks>,
    ) -> anyhow::Result<Option<GivenCopies>> {
        let Some(sources) = sources.filter(|_| scratch.options.retained_state.is_none()) else {
            return Ok(None);
        };
        let dir = std::path::absolute(scratch.dir.path().join("copies"))?;
        std::fs::create_dir(&dir).with_context(|| format!("creating {}", dir.display()))?;
        Ok(Some(GivenCopies {
            dir,
            mirrors: sources.mirror_count(),
        }))
    }

    /// Explains a critical status beside a check that has found nothing.
    pub(super) async fn mention_retained_losses(&self, scratch: &ScratchVolume) {
        if !self.apply && has_lost_data(scratch).await.unwrap_or(false) {
            notice(
                "other states of the volume have lost data, and `--state N` names their files. `--repair --from \
                 SOURCE` heals lost shards, and `--accept-loss` ends the finding",
            );
        }
    }

    /// Fails if a source may have the contents of the damaged datafiles, and the writer would not get them.
    async fn check_sources(
        &self,
        scratch: &ScratchVolume,
        outcome: &FsckOutcome,
        copies: Option<&GivenCopies>,
    ) -> anyhow::Result<()> {
        if self.without_copies {
            return Ok(());
        }
        check_mirrors(scratch, copies.map_or(0, |copies| copies.mirrors)).await?;
        let Some(copies) = copies else {
            return match outcome.unrecorded_datafiles.is_empty() {
                true => Ok(()),
                false => Err(unused_copy(
                    "a mirror, or a disk that the recovery could not read, may have the missing data. Add each with \
                     `--repair --from`",
                )),
            };
        };
        // `--without-copies` passes all of these, so the user must see each one.
        let mut doubts = Vec::from_iter(other_version(outcome));
        let report = outcome.restore.as_ref();
        if let Some(dir) = report.and_then(|report| report.failing_disk.as_ref()) {
            doubts.push(format!(
                "reads of {} have failed, so it may have more. Check that disk and its cable, and try again",
                dir.display()
            ));
        }
        if outcome.lost_parts.is_cut && copies.mirrors > 0 {
            let text = "too many files are damaged to look for all of them in the earlier states of the mirrors";
            doubts.push(text.to_owned());
        }
        let is_lacking = |id: &&u64| {
            !copies.dir.join(id.to_string()).exists()
                || report.is_some_and(|report| report.only_remains.contains(id))
        };
        if let Some(id) = outcome.damaged_datafiles.iter().find(is_lacking) {
            doubts.push(format!(
                "the sources lack a good copy of datafile {id}, but may have its files from before a compaction. First \
                 try to get the files that `qsfs fsck` lists with `qsfs extract`"
            ));
        }
        match doubts.is_empty() {
            true => Ok(()),
            false => Err(unused_copy(&doubts.join(". Also, "))),
        }
    }

    /// Fails if the command would become the writer without the cache of the last one.
    async fn check_state_dir(&self, scratch: &ScratchVolume) -> anyhow::Result<()> {
        let name = &scratch.options.volume;
        let dir = match &self.state_dir {
            Some(dir) => dir.clone(),
            None => qsfs_admin::renamed_volume::follow(&scratch.context, name).await?,
        };
        if self.without_copies || epoch_of_mount(&dir) >= Some(epoch_of_contents(scratch).await?) {
            return Ok(());
        }
        let advice = format!(
            "the last writer of {name} may have the missing data, and {} is not its state directory. Run this on its \
             machine, with --state-dir if it is not mounted",
            dir.display()
        );
        Err(match self.accept_loss {
            true => unused_copy(&advice),
            false => anyhow::anyhow!(advice),
        })
    }

    /// Accepts the loss if that is asked for, and returns the outcome of the last `check`.
    pub(super) async fn around(
        &self,
        scratch: &ScratchVolume,
        cluster: &ClusterChoice,
        copies: Option<&GivenCopies>,
        check: impl AsyncFn() -> anyhow::Result<FsckOutcome>,
    ) -> anyhow::Result<FsckOutcome> {
        let checking = async {
            let mut consent = LossConsent {
                gone: self.gone.clone(),
                copies: copies.map(|copies| copies.dir.clone()),
                ..LossConsent::default()
            };
            if self.is_plan() {
                return check().await;
            }
            if !self.apply {
                let outcome = check().await?;
                let outcome = self
                    .rescue(scratch, cluster, &consent, outcome, &check)
                    .await?;
                if let Some(text) = other_version(&outcome) {
                    notice(&text);
                }
                return Ok(outcome);
            }
            self.check_cluster(scratch).await?;
            let mut outcome = check().await;
            if outcome.is_err() && has_lost_names(scratch).await? {
                self.accept(scratch, cluster, &consent).await?;
                outcome = check().await;
                // No plan could name the files while the journal was lost.
                if outcome
                    .as_ref()
                    .is_ok_and(|outcome| !outcome.damaged_datafiles.is_empty())
                {
                    notice("the names are stored again, and nothing was given up yet");
                    return outcome;
                }
            }
            let outcome = self
                .rescue(scratch, cluster, &consent, outcome?, &check)
                .await?;
            if !outcome.damaged_datafiles.is_empty() {
                self.check_sources(scratch, &outcome, copies).await?;
            } else if !has_lost_data(scratch).await? {
                return Ok(outcome);
            }
            consent.damaged = Some(outcome.damaged_datafiles);
            self.accept(scratch, cluster, &consent).await?;
            check().await
        };
        let outcome = checking.await;
        if outcome.is_err() && has_lost_names(scratch).await.unwrap_or(false) {
            notice(&lost_names_advice(scratch.options.volume.as_str()));
        }
        outcome
    }

    /// Has the writer store anew what the sources have, but could not restore as shards. That gives nothing up.
    async fn rescue(
        &self,
        scratch: &ScratchVolume,
        cluster: &ClusterChoice,
        consent: &LossConsent,
        outcome: FsckOutcome,
        check: &impl AsyncFn() -> anyhow::Result<FsckOutcome>,
    ) -> anyhow::Result<FsckOutcome> {
        let mut datafiles = outcome.earlier.saved.clone();
        datafiles.extend(outcome.restore.iter().flat_map(|report| &report.whole));
        datafiles.retain(|id| outcome.damaged_datafiles.contains(id));
        if datafiles.is_empty() || consent.copies.is_none() {
            return Ok(outcome);
        }
        let consent = LossConsent {
            to_rescue: Vec::from_iter(datafiles),
            ..consent.clone()
        };
        let storing = async {
            check_versions(scratch, RESCUING_VERSION).await?;
            self.accept(scratch, cluster, &consent).await
        };
        if let Err(error) = storing.await {
            // The acceptance of a loss must not go on without these bytes.
            if self.apply {
                return Err(error);
            }
            notice(&format!(
                "the sources have more, which only the writer can store: {}",
                crate::exit::message(&error)
            ));
            return Ok(outcome);
        }
        let mut after = check().await?;
        if let (Some(before), Some(report)) = (outcome.restore, &mut after.restore) {
            let rescued = consent.to_rescue.into_iter();
            let rescued = rescued.filter(|id| !after.damaged_datafiles.contains(id));
            report.restored.extend(rescued.chain(before.restored));
        }
        Ok(after)
    }

    /// Fails if a backend may return, or a mount is too old. Returns the ids of the backends that count as gone.
    async fn check_cluster(&self, scratch: &ScratchVolume) -> anyhow::Result<Vec<String>> {
        let connection = ClusterConnection::without_file(scratch.context.clone())?;
        check_versions(scratch, MARKING_VERSION).await?;
        let mut backends = connection.client().backends().await?;
        backends.retain(|backend| backend.intent != Intent::Retire);
        let gone = gone_backends(&backends, &self.gone).map_err(|error| refusal(&error))?;
        Ok(gone.iter().map(ToString::to_string).collect())
    }

    pub(super) async fn print_plan(
        &self,
        scratch: &ScratchVolume,
        outcome: &FsckOutcome,
        copies: Option<&GivenCopies>,
    ) -> anyhow::Result<()> {
        let damaged = outcome.damaged_datafiles.len();
        if damaged == 0 && !has_lost_data(scratch).await? {
            anyhow::ensure!(
                outcome.report.unreadable_files.is_empty(),
                "these files use data of another history, whose loss cannot be accepted. Get them from a mirror or an \
                 old disk with `qsfs extract`, or remove them"
            );
            notice("no datafile is known to be damaged, so there is no loss to accept");
            return Ok(());
        }
        for id in self.check_cluster(scratch).await? {
            notice(&format!("backend {id} counts as gone for good"));
        }
        if damaged > 0 {
            self.check_sources(scratch, outcome, copies).await?;
        }
        notice(&match damaged {
            0 => {
                "would store any damaged datafile of the present anew, which loses no file contents"
                    .to_owned()
            }
            _ => format!(
                "would copy what is left of {damaged} datafiles, from the backends, the writer's cache and any given \
                 sources, and give up what the files above still lack then. Reading these parts keeps failing, and \
                 `--repair --from SOURCE` cannot heal them afterwards"
            ),
        });
        notice(
            "all snapshots stay. Retained states keep their damage, but the status stops reporting it",
        );
        notice("run this again with --apply, on the machine of the writer, to carry it out");
        Ok(())
    }

    /// Returns what the writer on this machine has done, or becomes the writer.
    async fn ask_writer(
        &self,
        scratch: &ScratchVolume,
        access: &VolumeAccess,
        cluster: &ClusterChoice,
        consent: &LossConsent,
    ) -> anyhow::Result<AcceptedLoss> {
        let name = access.name();
        let Some(mount) = access.mount(cluster).await? else {
            self.check_state_dir(scratch).await?;
            let accepting = access.session(cluster, false, async |session| {
                session.accept_loss(consent, &|_| {}).await
            });
            let accepted = Box::pin(accepting).await.with_context(|| {
                format!(
                    "only the writer of {name} can do this; if it runs elsewhere, run this there"
                )
            })?;
            return accepted.map_err(|error| refusal(&error));
        };
        let report = mount.call(requests::Report).await?;
        anyhow::ensure!(
            !report.read_only || report.shared.is_some(),
            "{name} is mounted read-only here; run this on the machine of its writer, or unmount it if it has none"
        );
        let may_lose = consent.to_rescue.is_empty() && !self.without_copies;
        if may_lose && report.shared.as_ref().is_some_and(|shared| !shared.leads) {
            return Err(unused_copy(&format!(
                "this mount may have the missing data, but only the cache of the leading mount is used. First let this \
                 machine lead, with `qsfs volume handover {name} MACHINE`"
            )));
        }
        Ok(call_with_progress(
            "saving",
            &mount,
            requests::AcceptLoss {
                consent: consent.clone(),
            },
        )
        .await?)
    }

    async fn accept(
        &self,
        scratch: &ScratchVolume,
        cluster: &ClusterChoice,
        consent: &LossConsent,
    ) -> anyhow::Result<()> {
        let access = VolumeAccess::new(
            scratch.options.volume.as_str(),
            Some(scratch.kit.clone()),
            self.state_dir.clone(),
        );
        let accepted = self.ask_writer(scratch, &access, cluster, consent).await?;
        let saved = units::bytes(accepted.saved_bytes);
        if !consent.to_rescue.is_empty() && accepted.saved_bytes > 0 {
            notice(&format!("the writer has stored {saved} anew"));
        } else if accepted.saved_bytes + accepted.lost_bytes > 0 {
            notice(&format!(
                "saved {saved}, and gave up {}",
                units::bytes(accepted.lost_bytes)
            ));
        }
        if let count @ 1.. = accepted.retained_datafiles {
            notice(&format!(
                "retained states keep {count} damaged datafiles until they expire"
            ));
        }
        Ok(())
    }
}
