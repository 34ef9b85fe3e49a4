//! Brings a volume back from its mirror into a running cluster, for `qsfs recover mirror`.

use crate::disks::{DiskState, FormerKeys, GivenDisks, OpenDisks};
use crate::exit::CommandError;
use crate::output::{notice, print};
use crate::scratch::TemporaryDir;
use crate::{progress, units};
use anyhow::bail;
use clap::Args;
use qsfs_admin::{ClusterConnection, endpoints, policy};
use qsfs_proto::ErrorKind;
use qsfs_proto::api::{MetadError, Volume};
use qsfs_proto::clock::format_utc;
use qsfs_proto::internal::AuthorityFacts;
use qsfs_proto::units::counted;
use qsfs_recovery::internal::{ListedState, MissingDatafiles, RecoveredDatafiles, RestoreError};
use qsfs_volume::backends::{Connector, ZdbConnector};
use qsfs_volume::cluster::Cluster;
use qsfs_volume::internal::VolumeImport;
use qsfs_volume::kit::RecoveryKit;
use qsfs_volume::space_check::reserve_bytes;
use qsfs_zstor::id::{DatafileId, VolumeName};
use qsfs_zstor::internal::DiskShares;
use qsfs_zstor::policy::{Geometry, Policy};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Without a terminal, the progress is printed this often.
const PRINT_PROGRESS_EVERY: Duration = Duration::from_secs(60);
/// Time for a metadata node of the former cluster to show that it still runs. That takes several round trips, and each
/// takes seconds on a busy home line.
const ANSWER_WAIT: Duration = Duration::from_secs(15);
const LOOK_FOR_ROOM_EVERY: Duration = Duration::from_secs(5);

/// What a recovery does if the disks are too small.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WithoutRoom {
    Fail,
    /// The cluster ends with this command, so further machines could not join otherwise.
    Wait,
}

#[derive(Debug, Args)]
pub(crate) struct MirrorSources {
    /// Directory of the mirror, or s3://BUCKET/PREFIX. Further mirrors supply what the first one has lost
    #[arg(value_name = "TARGET", required = true)]
    targets: Vec<PathBuf>,
    /// Recovery kit of the volume; a paper kit will do
    #[arg(long, value_name = "FILE")]
    pub(crate) kit: PathBuf,
    /// File with the key and the server of the bucket, as for `qsfs mirror` [default: the variables of AWS]
    #[arg(long, value_name = "FILE")]
    credentials: Option<PathBuf>,
    /// Take an earlier state instead of the newest one: its number, or a time (UTC)
    #[arg(long, value_name = "STATE", value_parser = |text: &str| text.parse::<DiskState>().map(|_| text.to_owned()))]
    state: Option<String>,
    #[command(flatten)]
    former_keys: FormerKeys,
    /// Name of the volume in the new cluster [default: the name in the kit]
    #[arg(long, value_name = "NAME")]
    volume: Option<VolumeName>,
    /// Data and parity shards, such as 4+2 [default: as for a new volume]
    #[arg(long, value_name = "K+M")]
    policy: Option<Geometry>,
    /// Finish even if the mirrors have lost the contents of some files
    #[arg(long)]
    accept_loss: bool,
}

/// A state of a mirror that the kit opens.
pub(crate) struct MirrorRecovery<'a> {
    sources: &'a MirrorSources,
    /// The given kit, with the name that the volume gets.
    pub(crate) kit: RecoveryKit,
    state: ListedState,
    mirrors: OpenDisks,
    scratch: TemporaryDir,
}

impl MirrorSources {
    /// Returns the arguments that decide what is recovered, as they were typed.
    pub(crate) fn words(&self) -> Vec<String> {
        let paths = self.targets.iter().chain([&self.kit]);
        let paths = paths.map(|path| path.to_string_lossy().into_owned());
        paths.chain(self.state.clone()).collect()
    }

    /// Finds the state and lists its datafiles, so that a wrong target or kit is refused before anything is created.
    pub(crate) async fn open(&self) -> anyhow::Result<MirrorRecovery<'_>> {
        let mut given = GivenDisks::find(&self.kit, &self.targets, self.credentials.as_deref())?;
        if given.mirror_count() == 0 {
            let text = "these are disks of a cluster, and no mirror; `qsfs recover --from-backends` takes them";
            return Err(CommandError::new(ErrorKind::Usage, text).into());
        }
        given.leave_out_disks();
        let wanted = self.state.as_deref().map(str::parse).transpose()?;
        given.choose_keys(self.former_keys, wanted);
        print(&given.overview()?)?;
        let mut kit = given.kit.clone();
        kit.volume = self.volume.clone().unwrap_or(kit.volume);
        let scratch = crate::scratch::dir_for_disks(None, &given)?;
        let mirrors = given.open(scratch.path())?;
        let listed = mirrors.list_mirror_state(wanted).await;
        let (state, file) = listed.map_err(|error| FormerKeys::advise(&kit, error))?;
        print(&format!(
            "recovering volume {} from state {} of {}, which has {}\n",
            kit.volume,
            file.number,
            format_utc(file.time_ms),
            units::bytes(file.bytes)
        ))?;
        Ok(MirrorRecovery {
            sources: self,
            kit,
            state,
            mirrors,
            scratch,
        })
    }
}

/// Returns the volume of a kit, if the cluster has it.
pub(crate) async fn find_volume(
    admin: &ClusterConnection,
    kit: &RecoveryKit,
) -> anyhow::Result<Option<Volume>> {
    match admin.client().volume_by_id(kit.volume_id).await {
        Err(MetadError::NoSuchVolume(_)) => Ok(None),
        found => Ok(Some(found?)),
    }
}

/// Returns the addresses at which the cluster of a kit still runs.
pub(crate) async fn answering_nodes(kit: &RecoveryKit) -> Vec<String> {
    let answers = async |address: &String| {
        let shown =
            tokio::time::timeout(ANSWER_WAIT, AuthorityFacts::shown_at(address, kit.cluster)).await;
        matches!(shown, Ok(Some(_))).then(|| address.clone())
    };
    let answering = futures::future::join_all(kit.endpoints.iter().map(answers)).await;
    answering.into_iter().flatten().collect()
}

/// Whether a recovery of this volume has ended, or none is needed.
pub(crate) fn has_head(volume: &Volume) -> bool {
    volume.head.datafile != DatafileId(0)
}

impl MirrorRecovery<'_> {
    /// Stores the volume in the cluster. `save_kit` gets a kit for that cluster before the volume becomes usable.
    pub(crate) async fn run(
        self,
        admin: &ClusterConnection,
        without_room: WithoutRoom,
        save_kit: impl FnOnce(&RecoveryKit) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let Self {
            sources,
            mut kit,
            state,
            mirrors,
            scratch: _scratch,
        } = self;
        let begun = find_begun(admin, &kit, sources.policy).await?;
        let is_same_cluster = kit.cluster == admin.context().cluster();
        let is_rehearsal = !is_same_cluster && !answering_nodes(&kit).await.is_empty();
        let cluster: Arc<dyn Cluster> = Arc::new(admin.client().clone());
        let epoch = state.epoch();
        let known_loss = RecoveryLoss {
            datafiles: state.unrecorded,
            is_doubtful: state.is_doubtful,
        };
        let missing =
            MissingDatafiles::of(state, begun.as_ref().and(Some(cluster.as_ref()))).await?;
        let tls = qsfs_proto::tls::client_config(admin.context().identity())?;
        let connector: Arc<dyn Connector> = Arc::new(ZdbConnector { tls });
        let begin = |policy| {
            VolumeImport::begin(
                (Arc::clone(&cluster), Arc::clone(&connector)),
                &kit,
                policy,
                epoch,
            )
        };
        let begun_policy = begun.map(|volume| volume.policy);
        if let Some(policy) = begun_policy.filter(|_| missing.has_unwanted()) {
            let import = begin(policy).await?;
            missing.release_unwanted(&import).await?;
            import.stop().await;
            notice(
                "what an earlier attempt has stored for another state is released; its space returns after the \
                 tombstone grace",
            );
        }
        let policy = find_room(
            admin,
            (kit.volume_id, begun_policy, sources.policy),
            missing.bytes(),
            without_room,
        )
        .await?;
        let import = begin(policy).await?;
        let stored = store(&missing, &import, &mirrors).await;
        let lost = match stored
            .map_err(|error| stopped(&kit, &error))
            .and_then(|done| report(&done, known_loss, sources))
        {
            Ok(lost) => lost,
            Err(error) => {
                import.stop().await;
                return Err(error);
            }
        };
        kit.volume = admin.client().volume_by_id(kit.volume_id).await?.name;
        kit.identity = admin.kit_identity(kit.volume_id).await?;
        kit.cluster = kit.identity.cluster();
        kit.endpoints = endpoints::for_kit(admin, None, notice).await;
        // Each datafile was opened without the retired keys, so their retirement holds for the new cluster too.
        let mut retired = kit.key.retired();
        retired.epoch = import.volume.epoch;
        kit.key = kit.key.with_retired(retired);
        save_kit(&kit)?;
        // The first writer finds out whether the doubt was justified.
        import
            .finish(missing.head, lost.datafiles.max(lost.is_doubtful.into()))
            .await?;
        print(&conclusion(&kit.volume, lost))?;
        print(&match is_rehearsal {
            true => format!(
                "The cluster of your kit still runs, so this is only a rehearsal. Never let this copy write to a \
                 mirror of the real volume, and remove it afterwards: qsfs volume rm {} --now\n",
                kit.volume
            ),
            false => next_steps(&kit.volume, is_same_cluster),
        })
    }
}

/// Returns the volume if an earlier run has begun its recovery. Fails if the volume or its name is in use.
async fn find_begun(
    admin: &ClusterConnection,
    kit: &RecoveryKit,
    wanted: Option<Geometry>,
) -> anyhow::Result<Option<Volume>> {
    let begun = find_volume(admin, kit).await?;
    match &begun {
        Some(volume) if has_head(volume) => bail!(
            "the cluster has this volume already, as {0}. If it has lost data, `qsfs fsck {0} --repair --from \
             TARGET` takes that from the mirror",
            volume.name
        ),
        None if admin.client().volume(&kit.volume).await.is_ok() => bail!(
            "another volume of the cluster is called {}; give this one a free name with --volume NAME",
            kit.volume
        ),
        Some(volume)
            if volume.name != kit.volume
                || wanted.is_some_and(|one| one != volume.policy.geometry) =>
        {
            notice(&format!(
                "the volume keeps the name {} and the policy {} with which its recovery has begun",
                volume.name, volume.policy.geometry
            ));
        }
        _ => {}
    }
    Ok(begun)
}

/// Returns the policy with which so many bytes fit: the one with which the recovery has begun, or else a new one.
async fn find_room(
    admin: &ClusterConnection,
    (volume, begun, wanted): (qsfs_zstor::id::VolumeId, Option<Policy>, Option<Geometry>),
    bytes: u64,
    without_room: WithoutRoom,
) -> anyhow::Result<Policy> {
    let mut last: Option<(usize, Policy)> = None;
    loop {
        let count = admin.client().backends().await?.len();
        let unchanged = last.filter(|(before, _)| *before == count);
        let policy = match begun.or(unchanged.map(|(_, policy)| policy)) {
            Some(policy) => policy,
            None => policy::choose_and_warn(admin, wanted, None, notice).await?,
        };
        let Some(lack) = lack_of_room(admin, (begun.map(|_| volume), policy), bytes).await? else {
            return Ok(policy);
        };
        if without_room == WithoutRoom::Fail {
            let text = format!("{lack}, and repeat this command");
            return Err(CommandError::new(ErrorKind::PolicyUnmet, text).into());
        }
        if unchanged.is_none() {
            notice(&format!("{lack}; this command waits for that"));
        }
        last = Some((count, policy));
        tokio::time::sleep(LOOK_FOR_ROOM_EVERY).await;
    }
}

/// Says what to do if so many bytes do not fit. `volume` is given if it exists already.
async fn lack_of_room(
    admin: &ClusterConnection,
    (volume, policy): (Option<qsfs_zstor::id::VolumeId>, Policy),
    bytes: u64,
) -> anyhow::Result<Option<String>> {
    let all = policy::sized_backends(admin).await?;
    let own = match volume {
        Some(volume) => admin.client().locations(volume).await?.select(&all),
        None => qsfs_admin::internal::backends_of_new_volume(admin, &policy).await?,
    };
    let room_bytes = DiskShares::of(&policy, &own).free_bytes();
    let way_out = match (own.len() < all.len(), volume) {
        (false, _) => {
            "Add disks, or join further machines with a token from `qsfs token create --role metad`"
        }
        (true, None) => {
            "It would stay at the main home. Add disks there, or give a --policy that needs all locations"
        }
        (true, Some(_)) => {
            "Add disks at its locations, or allow further ones with `qsfs volume set NAME --locations`"
        }
    };
    let usable_bytes = room_bytes.saturating_sub(reserve_bytes(room_bytes));
    Ok((bytes > usable_bytes).then(|| {
        format!(
            "the volume needs {}, and with the policy {} the disks have room for {}. {way_out}",
            units::bytes(bytes),
            policy.geometry,
            units::bytes(usable_bytes)
        )
    }))
}

async fn store(
    missing: &MissingDatafiles,
    import: &VolumeImport,
    mirrors: &OpenDisks,
) -> Result<RecoveredDatafiles, RestoreError> {
    let total = missing.bytes();
    notice(&format!(
        "{} is left to download. You can interrupt this command, and `qsfs mount --from` reads the files meanwhile",
        units::bytes(total)
    ));
    let bar = progress::bytes("recovering");
    bar.set_length(total);
    let (copies, advance) = (mirrors.copies(), |bytes| bar.inc(bytes));
    let mut storing = Box::pin(missing.store(import, &copies, &advance));
    loop {
        if let Ok(stored) = tokio::time::timeout(PRINT_PROGRESS_EVERY, &mut storing).await {
            bar.finish_and_clear();
            return stored;
        }
        if bar.is_hidden() {
            notice(&format!(
                "recovered {} of {}",
                units::bytes(bar.position()),
                units::bytes(total)
            ));
        }
    }
}

fn stopped(kit: &RecoveryKit, error: &RestoreError) -> anyhow::Error {
    match error {
        RestoreError::NoJournal(_) => {
            CommandError::new(ErrorKind::DataUnavailable, error.to_string()).into()
        }
        RestoreError::RetiredKey(_) => FormerKeys::advise(
            kit,
            CommandError::new(ErrorKind::WrongKey, error.to_string()).into(),
        ),
        _ => {
            anyhow::anyhow!("{error}. When that is solved, the same command continues the recovery")
        }
    }
}

/// What the volume lacks after its recovery.
#[derive(Debug, Clone, Copy)]
struct RecoveryLoss {
    datafiles: u64,
    /// Whether a lost list may hide further ones.
    is_doubtful: bool,
}

/// Returns what is lost, unless the owner must first decide about that.
fn report(
    done: &RecoveredDatafiles,
    mut lost: RecoveryLoss,
    sources: &MirrorSources,
) -> anyhow::Result<RecoveryLoss> {
    print(&format!(
        "downloaded {} ({})\n",
        counted(done.count, "datafile"),
        units::bytes(done.bytes)
    ))?;
    lost.datafiles += done.lost;
    if (lost.datafiles == 0 && !lost.is_doubtful) || sources.accept_loss {
        return Ok(lost);
    }
    let what = match lost.datafiles {
        0 => "a list of this state, so it may lack datafiles".to_owned(),
        count => format!(
            "{} in whole or in part, or its server does not deliver them",
            counted(count, "datafile")
        ),
    };
    let text = format!(
        "the mirror has lost {what}. All others are stored. Repeat this command with a further mirror, with an earlier \
         --state, or with --accept-loss to get the volume without them"
    );
    Err(CommandError::new(ErrorKind::DataUnavailable, text).into())
}

fn conclusion(name: &VolumeName, lost: RecoveryLoss) -> String {
    let contents = match lost.datafiles {
        0 if lost.is_doubtful => {
            format!("perhaps without some datafiles. `qsfs fsck {name}` finds that out")
        }
        0 => "with its files and snapshots".to_owned(),
        _ => format!(
            "without {}. `qsfs fsck {name}` names the affected files, and `qsfs fsck {name} --repair --accept-loss \
             --from TARGET` saves what is left of them",
            counted(lost.datafiles, "datafile")
        ),
    };
    format!("volume {name} is back, {contents}.\n")
}

fn next_steps(name: &VolumeName, is_same_cluster: bool) -> String {
    let kit = match is_same_cluster {
        true => {
            "Keep your kit; it still opens the volume, its disks and its mirror. A machine that has only a kit needs a \
             new one to find this cluster"
        }
        false => {
            "Your kit still opens the disks and the mirror, but belongs to another cluster. This machine has the key. \
             Write a new kit for all other machines, and keep it safe"
        }
    };
    format!(
        "{kit}: qsfs key export-kit {name} --kit FILE\n\
         Start the copier again. It continues the mirror: qsfs mirror {name} TARGET\n"
    )
}
