//! `qsfs recover --from-backends`: rebuilds the metadata service from what the backends have.
//!
//! ```text
//! label -> scan all backends -> records -> with each kit: the newest complete state -> a backup file -> restore
//! ```

pub(crate) mod source;

use crate::exit::{self, CommandError};
use crate::metad::{NodeArguments, backup};
use crate::table::{print, printable};
use crate::{progress, units};
use anyhow::{Context as _, bail};
use clap::Args;
use futures::future::try_join_all;
use qsfs_fuse_client::kit::RecoveryKit;
use qsfs_fuse_client::salvage::Salvage;
use qsfs_metad::label::ClusterLabel;
use qsfs_proto::api::{Head, Intent, Volume};
use qsfs_shards::stripes::{FoundStripe, assemble};
use qsfs_shards::{ShardClients, scan};
use qsfs_zstor::id::{Stream, VolumeId};
use qsfs_zstor::record::{EncodingRecord, ShardState};
use source::LabelKeys;
use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// Arguments of `qsfs recover`.
#[derive(Debug, Args)]
pub(crate) struct RecoverArguments {
    /// HOST:PORT of any agent, or the directory of any backend; the agents must run
    #[arg(long, value_name = "SOURCE")]
    from_backends: String,
    #[command(flatten)]
    keys: LabelKeys,
    #[command(flatten)]
    node: NodeArguments,
    /// Carry out the plan; without this option it is only printed
    #[arg(long)]
    apply: bool,
    /// Carry it out even if it lists something as missing
    #[arg(long, requires = "apply")]
    accept_loss: bool,
}

/// The state that is being put together.
struct RecoveryPlan<'a> {
    label: &'a ClusterLabel,
    clients: ShardClients,
    work_dir: PathBuf,
    /// Those of the newest backup, until a kit leads to newer ones.
    records: BTreeMap<VolumeId, Vec<EncodingRecord>>,
    heads: BTreeMap<VolumeId, Head>,
    is_complete: bool,
}

/// Runs `qsfs recover`.
pub(crate) async fn run(arguments: RecoverArguments, cluster: Option<&Path>) -> anyhow::Result<()> {
    let label = arguments
        .keys
        .open(&arguments.from_backends, cluster)
        .await?;
    let answering = label.answering_metads().await?;
    if !answering.is_empty() {
        bail!(
            "metadata nodes of this cluster still answer at {}; use `qsfs metad recover` on one of them, or stop them first",
            answering.join(", ")
        );
    }
    // The progress of an earlier disaster must not be used.
    let work_dir = std::path::absolute(arguments.node.data())?
        .with_added_extension(format!("recovery-{}", label.time_ms));
    let begun = if work_dir.exists() {
        "continuing with the progress in"
    } else {
        "saving progress in"
    };
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&work_dir)
        .with_context(|| format!("creating {}", work_dir.display()))?;
    print(&format!(
        "settings and volumes as of {}; {begun} {}\n",
        units::date(label.time_ms),
        work_dir.display()
    ))?;
    let mut plan = RecoveryPlan {
        label: &label,
        clients: label.clients(&label.backends()?)?,
        work_dir,
        records: BTreeMap::new(),
        heads: BTreeMap::new(),
        is_complete: true,
    };
    let planned = plan.fill(&arguments.keys.kits()?).await;
    plan.clear_scratch()?;
    planned?;
    backup::warn_of_new_address(&label, &arguments.node)?;
    if !plan.is_complete && !arguments.accept_loss {
        let text = "nothing was changed, because something is missing; start further agents or give further kits, or add --apply --accept-loss";
        return Err(CommandError::new(exit::FINDINGS, text).into());
    }
    if !arguments.apply {
        return print("nothing was changed; run this again with --apply to carry it out\n");
    }
    let file = plan.clear_scratch()?.join("backup");
    label.write_backup(
        &plan.records.into_values().flatten().collect::<Vec<_>>(),
        &plan.heads,
        &file,
    )?;
    backup::apply(file, &arguments.node, cluster).await?;
    Ok(fs::remove_dir_all(plan.work_dir)?)
}

impl RecoveryPlan<'_> {
    /// Empties the directory for keys and decrypted journals.
    fn clear_scratch(&self) -> std::io::Result<PathBuf> {
        let dir = self.work_dir.join("scratch");
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir(&dir).map(|()| dir)
    }

    fn missing(&mut self, what: &str) -> anyhow::Result<()> {
        self.is_complete = false;
        print(&format!("  MISSING: {}\n", printable(what)))
    }

    async fn fill(&mut self, kits: &[RecoveryKit]) -> anyhow::Result<()> {
        let (file, mut known) = (self.clear_scratch()?.join("backup"), Vec::new());
        if source::fetch_backup(self.label, &self.clients, &file)
            .await
            .is_ok()
        {
            (known, self.heads) = qsfs_metad::stored_backup::records(&file)?;
        }
        let stripes = self.find_stripes(&known).await?;
        let (state, mut by_volume) = (self.label.state(), BTreeMap::<_, Vec<_>>::new());
        for found in &stripes {
            by_volume
                .entry(found.stripe.ids().volume)
                .or_default()
                .push(found);
        }
        let volumes = state.kept_volumes()?;
        self.records = volumes
            .iter()
            .map(|volume| (volume.id, Vec::new()))
            .collect();
        for record in known {
            self.records
                .entry(record.volume)
                .and_modify(|records| records.push(record));
        }
        for volume in &volumes {
            self.add_volume(
                volume,
                kits,
                &by_volume.remove(&volume.id).unwrap_or_default(),
            )
            .await?;
        }
        let cluster = state.cluster()?.context("the label names no cluster")?.id;
        // Stored backups have the id of the cluster.
        for (id, left) in by_volume
            .iter()
            .filter(|(id, _)| id.as_bytes() != cluster.as_bytes())
        {
            print(&format!(
                "not placed: {} stripes of volume {id}, which was deleted or is only seconds old\n",
                left.len()
            ))?;
        }
        for (id, error) in self.clients.failed() {
            print(&format!("backend {id} was not read: {error}\n"))?;
        }
        Ok(())
    }

    async fn find_stripes(&self, known: &[EncodingRecord]) -> anyhow::Result<Vec<FoundStripe>> {
        let (backends, bar) = (self.label.backends()?, progress::items("finding pieces", 0));
        let scan_one = async |id| {
            let info = async { self.clients.client(id)?.nsinfo().await }.await;
            bar.inc_length(info.map_or(0, |info| info.entries));
            scan::scan(&self.clients, id, &self.work_dir, &|pieces| bar.inc(pieces)).await
        };
        let scanned = try_join_all(backends.iter().map(|backend| scan_one(backend.id))).await?;
        bar.finish_and_clear();
        let mut found = HashMap::<_, Vec<_>>::new();
        for (backend, contents) in backends.iter().zip(scanned) {
            if contents.damaged > 0 {
                print(&format!(
                    "not placed: {} damaged pieces on backend {}\n",
                    contents.damaged, backend.id
                ))?;
            }
            for (stripe, shard) in contents.shards {
                found.entry(stripe).or_default().push(shard);
            }
        }
        let serving: Vec<_> = backends
            .iter()
            .filter(|backend| backend.intent == Intent::Serve)
            .map(|backend| backend.id)
            .collect();
        let (known, bar) = (
            known
                .iter()
                .map(|record| (record.salt, record.clone()))
                .collect(),
            progress::items("making records", found.len() as u64),
        );
        Ok(assemble(
            &self.clients,
            found,
            known,
            &serving,
            &self.work_dir,
            &|stripes| bar.inc(stripes),
        )
        .await?)
    }

    async fn add_volume(
        &mut self,
        volume: &Volume,
        kits: &[RecoveryKit],
        found: &[&FoundStripe],
    ) -> anyhow::Result<()> {
        let (id, name) = (volume.id, &volume.name);
        let Some(kit) = kits
            .iter()
            .filter(|kit| kit.verify(volume).is_ok())
            .max_by_key(|kit| kit.key.generations().count())
        else {
            print(&format!(
                "volume {name}: no current kit was given, so it has the {} records of the last backup\n",
                self.records[&id].len()
            ))?;
            let head = self.records[&id]
                .iter()
                .filter(|record| record.stream == Stream::Meta)
                .map(|record| record.datafile)
                .max();
            let is_behind = found
                .iter()
                .map(|one| one.stripe.ids())
                .any(|ids| ids.stream == Stream::Meta && Some(ids.datafile) > head);
            return if is_behind {
                self.missing("its changes since then; give its recovery kit")
            } else {
                Ok(())
            };
        };
        let spinner = progress::spinner(&format!("reading the journals of {name}"));
        let salvage = Salvage {
            volume,
            key: &kit.key,
            clients: &self.clients,
            scratch: &self.clear_scratch()?,
        };
        let mut state = salvage
            .run(found)
            .await
            .with_context(|| format!("recovering volume {name}"))?;
        spinner.finish_and_clear();
        let to_rebuild = state
            .records
            .iter()
            .flat_map(|record| &record.shards)
            .filter(|shard| shard.state != ShardState::Stored)
            .count();
        let changed = if state.records.is_empty() {
            "empty".to_owned()
        } else {
            format!(
                "last changed {}",
                units::date(state.time_s.unsigned_abs() * 1_000)
            )
        };
        print(&format!(
            "volume {name}: {changed}, head {}, {} records, {to_rebuild} shards to rebuild\n",
            state.head.datafile,
            state.records.len()
        ))?;
        for one in found {
            let datafile = one.stripe.ids().datafile;
            state.notes.extend(one.contradicting.iter().map(|copy| format!("shard {} of datafile {datafile} on backend {} contradicts the others and is not used", copy.shard, copy.backend)));
        }
        if let unused @ 1.. = found.len() - state.records.len() {
            state.notes.push(format!(
                "not placed: {unused} stripes that this state does not use"
            ));
        }
        state
            .notes
            .iter()
            .try_for_each(|note| print(&format!("  {note}\n")))?;
        state
            .problems
            .iter()
            .try_for_each(|problem| self.missing(problem))?;
        self.heads.insert(id, state.head);
        self.records.insert(id, state.records);
        Ok(())
    }
}
