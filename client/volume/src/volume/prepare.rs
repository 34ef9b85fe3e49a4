//! What comes before a session: the lock of the state directory, the recovery kit, the certificate and the lookup of
//! the volume.

use super::report::MountReporter;
use super::{Services, VolumeOptions, retained};
use crate::backends::ZdbConnector;
use crate::certificate::{self, KitIdentityStore};
use crate::cluster::Cluster;
use crate::error::MountError;
use crate::kit::{KitError, RecoveryKit};
use crate::recover::offline::unusable;
use crate::session::{Session, SessionParts, SessionPlan, Start};
use crate::state::{ClientFile, StateLock, lock, set_aside_deleted};
use crate::store::layout::StateDir;
use crate::tail::TailOptions;
use qsfs_disk::media::DiskMedia;
use qsfs_fs::filesystem::Caller;
use qsfs_proto::ErrorKind;
use qsfs_proto::api::{Head, MetadError, Volume, VolumeSettings};
use qsfs_proto::client::{MetadClient, Timing};
use qsfs_proto::context::Context;
use qsfs_proto::identity::LiveIdentity;
use qsfs_proto::renewal::{ClusterFile, IdentityStore, Renewal};
use qsfs_zstor::id::{ClientId, Epoch};
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::policy::Policy;
use qsfs_zstor::random::os_rng;
use std::sync::Arc;
use std::time::Duration;

/// A volume that may start offline does so if metad has not answered for this long. An early decision does little harm,
/// because the volume joins the cluster as soon as metad answers.
const OFFLINE_AFTER: Duration = Duration::from_secs(5);

/// Locks the state directory until the returned lock is dropped.
pub(super) async fn lock_state(
    options: &VolumeOptions,
) -> Result<(StateDir, StateLock), MountError> {
    // Commands that ask for the socket run in other directories, so the path must be absolute.
    let state_dir =
        std::path::absolute(&options.state_dir).map_err(|error| MountError::StateFile {
            step: "find",
            path: options.state_dir.clone(),
            reason: error.to_string(),
        })?;
    let dir = StateDir::new(state_dir);
    let locking = dir.clone();
    let inherited = options.inherited.clone();
    let held = tokio::task::spawn_blocking(move || match inherited {
        Some(inherited) => StateLock::inherit(&locking, &inherited.lock),
        None => lock(&locking),
    })
    .await;
    let held = held.map_err(|error| MountError::Task(error.to_string()))??;
    Ok((dir, held))
}

/// Begins the session, from the state directory alone if that is allowed and the cluster cannot be used.
pub(super) async fn begin_session(
    options: &VolumeOptions,
    dir: &StateDir,
) -> Result<(Session, Services), MountError> {
    if let Some(number) = options.retained_state {
        return begin_retained(options, dir, number).await;
    }
    if let Some(inherited) = &options.inherited {
        let setup = LocalSetup::load(options, dir, false)?;
        let parts = setup.look_up(Arc::new(setup.metad.clone())).await?;
        let plan = SessionPlan {
            start: Start::After(&inherited.session),
            home: options.home.clone(),
            sharing: options.shared,
            ..SessionPlan::new(parts, options.tail)
        };
        let session = Box::pin(plan.begin()).await?;
        return Ok((session, setup.services()));
    }
    // A takeover must happen when the user asks for it, not at some later time.
    let allow_offline = options.allow_offline && !options.takeover;
    let setup = LocalSetup::load(options, dir, allow_offline)?;
    let mut obstacle = None;
    // These mounts may be read-only anyway.
    let is_standby = (options.home.is_some() || options.tail.standby) && options.shared.is_none();
    let cause = match allow_offline {
        true => setup.why_offline().await,
        false if is_standby && !options.takeover && setup.known.is_some() => setup
            .is_cut_off()
            .await?
            .then(|| "most metadata nodes do not answer".to_owned()),
        false => None,
    };
    if let Some(cause) = cause {
        match setup.begin_offline(&cause).await {
            Ok(session) => return Ok((session, setup.services())),
            // The cluster may only be slow, so wait for it as usual.
            Err(error) => {
                tracing::warn!(%error, "the volume cannot be opened without the cluster");
                obstacle = Some(error);
            }
        }
    }
    let parts = setup
        .look_up(Arc::new(setup.metad.clone()))
        .await
        .map_err(|error| with_obstacle(error, obstacle))?;
    let plan = SessionPlan {
        home: options.home.clone(),
        sharing: options.shared,
        ..SessionPlan::new(parts, options.tail)
    };
    let begun = plan.begin().await;
    let is_better_offline = match &begun {
        // The newest journals may still be only at the main home. The state directory has the earlier files.
        Err(MountError::Fetch { .. }) => is_standby && setup.is_second_home().await,
        // The state directory is ahead of the copy at the second home.
        Err(MountError::Metad {
            reason: MetadError::NoQuorum(_),
            ..
        }) => setup.metad.reads_copy(),
        _ => false,
    };
    let session = match begun {
        Err(error) if is_better_offline => {
            let offline = setup.begin_offline(&error.to_string()).await;
            offline.map_err(|_| error)?
        }
        begun => begun?,
    };
    Ok((session, setup.services()))
}

/// Makes the checks of [`begin_session`] that need no lock.
pub(super) async fn check(options: &VolumeOptions) -> Result<(), MountError> {
    let dir = StateDir::new(&options.state_dir);
    let setup = LocalSetup::load(options, &dir, false)?;
    let volume = setup.metad.volume(&options.volume).await;
    let volume = volume.map_err(MountError::metad("look up the volume"))?;
    if let Some(file) = &setup.known {
        file.check(&dir, setup.context.cluster(), volume.id)?;
    }
    setup.kit_for(&volume).map(drop)
}

/// Whether the mount of a home finds no leader, but the copy at the second home or a cut-off voter.
pub async fn finds_only_copy(options: &VolumeOptions) -> Result<bool, MountError> {
    let dir = StateDir::new(&options.state_dir);
    let setup = LocalSetup::load(options, &dir, false)?;
    Ok(setup.is_cut_off().await? || setup.metad.reads_copy())
}

/// Begins the session of a retained state. It is a follower of a volume that never changes.
async fn begin_retained(
    options: &VolumeOptions,
    dir: &StateDir,
    number: u64,
) -> Result<(Session, Services), MountError> {
    retained::check_state_dir(dir)?;
    let setup = LocalSetup::load(options, dir, false)?;
    let cluster = retained::cluster_at(&setup.metad, &options.volume, number).await?;
    let mut parts = setup.look_up(cluster).await?;
    parts.read_only = true;
    parts.key = parts.key.for_earlier_states();
    // The directory may have shown another state. With this epoch, recovery trusts none of its journals.
    parts.client_file.set_epoch(Epoch(0));
    let session = SessionPlan::new(parts, TailOptions::default())
        .begin()
        .await?;
    Ok((session, setup.services()))
}

/// Adds to the error of a cluster that does not answer why the volume was not opened offline instead.
fn with_obstacle(mut error: MountError, obstacle: Option<MountError>) -> MountError {
    if let Some(obstacle) = obstacle
        && let MountError::Metad {
            reason: MetadError::Unreachable(text) | MetadError::NoQuorum(text),
            ..
        } = &mut error
    {
        *text = format!("{text}; also failed to {obstacle}");
    }
    error
}

/// What this machine knows before it asks the cluster.
struct LocalSetup<'a> {
    options: &'a VolumeOptions,
    dir: &'a StateDir,
    kit: RecoveryKit,
    context: Context,
    identity: LiveIdentity,
    /// Whether the identity is that of the kit, because the cluster file cannot open the volume.
    uses_kit: bool,
    /// `client.toml`, unless the state directory is new.
    known: Option<ClientFile>,
    id: ClientId,
    metad: MetadClient,
}

impl<'a> LocalSetup<'a> {
    /// Loads the kit, the context and the state directory, and checks that they are of one cluster.
    fn load(
        options: &'a VolumeOptions,
        dir: &'a StateDir,
        allow_expired: bool,
    ) -> Result<Self, MountError> {
        let kit = newest_kit(load_kit(options, dir)?, dir);
        let context = options.context.clone().unwrap_or_else(|| kit.context());
        let uses_kit = certificate::needs_kit(&kit, context.identity());
        // A read-only cluster file and a read-only kit have the same subject, but they are fenced separately.
        let keeps_file = options.cluster_file.is_some() && context.identity().peer().is_read_only();
        let is_newer = kit.identity.supersedes(context.identity()) && !keeps_file;
        let context = if uses_kit || is_newer {
            context.with_identity(kit.identity.clone())
        } else {
            context
        };
        // A read-only kit is enough for a home that is not the main one.
        let may_only_read =
            options.read_only || (options.home.is_some() && options.shared.is_none());
        if !may_only_read && options.retained_state.is_none() {
            certificate::check_may_write(&kit, context.identity())?;
        }
        if !allow_expired {
            certificate::check(context.identity())?;
        }
        let identity = LiveIdentity::from(context.identity());
        if context.cluster() != kit.cluster {
            return Err(MountError::StateFile {
                step: "mount with the kit",
                path: options.kit.clone().unwrap_or_else(|| dir.kit()),
                reason: format!(
                    "it belongs to cluster {}, and the cluster file to {}. If the volume was recovered into that \
                     cluster, write a new kit with `qsfs key export-kit`",
                    kit.cluster,
                    context.cluster()
                ),
            });
        }
        let mut known = ClientFile::load(dir)?;
        if let Some(file) = &mut known {
            file.correct_ids(dir, kit.cluster, kit.volume_id);
        }
        let id = match &known {
            Some(file) => file.client(&dir.client_file())?,
            None => ClientId::random(&mut os_rng()),
        };
        let metad = keeping_addresses(context.clone(), options, dir)
            .client_with(&identity, id, Timing::default())
            .map_err(MountError::metad("connect to metad"))?;
        let metad = match options.read_only || options.home.is_some() {
            true => metad.reading_copies(),
            false => metad,
        };
        Ok(Self {
            options,
            dir,
            kit,
            context,
            identity,
            uses_kit,
            known,
            id,
            metad,
        })
    }

    /// Whether a voter answers that has no majority. Fails if no node answers.
    async fn is_cut_off(&self) -> Result<bool, MountError> {
        tokio::select! {
            homes = self.metad.homes() => match homes {
                Err(error) if error.kind() == ErrorKind::NoQuorum => {
                    Err(MountError::metad("look up the volume")(error))
                }
                // The next request reports a refusal.
                _ => Ok(false),
            },
            () = self.metad.until_node_is_cut_off() => Ok(true),
        }
    }

    /// Whether this mount belongs to a home other than the main one.
    async fn is_second_home(&self) -> bool {
        let Some(home) = &self.options.home else {
            return false;
        };
        let homes = self.metad.homes().await;
        homes.is_ok_and(|homes| homes.main.is_some_and(|main| main != home.location))
    }

    /// Returns why the cluster cannot be used now, or `None` if it answers. A refusal is an answer too.
    async fn why_offline(&self) -> Option<String> {
        if let Err(expired) = certificate::check(self.context.identity()) {
            return Some(expired.to_string());
        }
        match tokio::time::timeout(OFFLINE_AFTER, self.metad.volume(&self.options.volume)).await {
            Ok(Err(error)) if error.kind() == ErrorKind::NoQuorum => Some(error.to_string()),
            Ok(_) => None,
            Err(_) => Some(format!(
                "metad has not answered within {} s",
                OFFLINE_AFTER.as_secs()
            )),
        }
    }

    /// Begins a session with the volume that was last mounted with this state directory.
    async fn begin_offline(&self, cause: &str) -> Result<Session, MountError> {
        let dir = self.dir;
        let name = &self.options.volume;
        let Some(file) = self.known.clone().filter(|file| file.has_name(name)) else {
            return Err(unusable(
                dir,
                &format!("no volume named {name} was mounted with it"),
            ));
        };
        file.check(dir, self.context.cluster(), self.kit.volume_id)?;
        // Only metad can confirm another kit, so use the kit that it has confirmed before.
        let kit = RecoveryKit::load(&dir.kit())?;
        file.check(dir, kit.cluster, kit.volume_id)?;
        let volume = Volume {
            id: kit.volume_id,
            name: name.clone(),
            key_id: kit.key_id,
            epoch: file.epoch(),
            lease: None,
            // The session needs these values only to write, and gets the true ones from metad before that.
            policy: Policy {
                geometry: "1+1".parse().expect("this is a valid geometry"),
                survive_locations: 0,
                survive_nodes: 0,
            },
            head: Head::default(),
            settings: VolumeSettings::default(),
            created_ms: 0,
        };
        let parts = self.parts(volume, kit.key, file)?;
        let plan = SessionPlan {
            start: Start::Offline(cause),
            home: self.options.home.clone(),
            ..SessionPlan::new(parts, self.options.tail)
        };
        plan.begin().await
    }

    /// Looks the volume up, and checks that the kit and the state directory belong to it.
    async fn look_up(&self, metad: Arc<dyn Cluster>) -> Result<SessionParts, MountError> {
        let dir = self.dir;
        let cluster = self.context.cluster();
        certificate::check(self.context.identity())?;
        let volume = match self.options.inherited {
            // The volume may have been renamed since it was mounted.
            Some(_) => metad.volume_by_id(self.kit.volume_id).await,
            None => metad.volume(&self.options.volume).await,
        };
        let volume = volume.map_err(MountError::metad("look up the volume"))?;
        let mut kit = self.kit_for(&volume)?;
        let mut client_file = match self.known.clone() {
            Some(file) if !belongs_to_deleted_volume(&file, &self.metad, &volume, dir).await? => {
                file
            }
            _ => ClientFile::new(self.id, cluster, volume.id, &volume.name),
        };
        client_file.check(dir, cluster, volume.id)?;
        client_file.set_name(&volume.name);
        client_file.save(dir)?;
        if self.options.kit.is_some() {
            kit.endpoints = self.metad.learned_addresses().merge(&kit.endpoints);
            save_kit(&kit, dir)?;
        }
        Ok(SessionParts {
            cluster: metad,
            ..self.parts(volume, kit.key, client_file)?
        })
    }

    /// Returns the kit that has the key of the volume. After a rollback and a new rotation, neither of two kits need
    /// have all keys of the other, so the kit in the state directory may fit although the given kit does not.
    fn kit_for(&self, volume: &Volume) -> Result<RecoveryKit, MountError> {
        let Err(error) = self.kit.verify(volume) else {
            return Ok(self.kit.clone());
        };
        match RecoveryKit::load(&self.dir.kit()) {
            Ok(kept) if matches!(error, KitError::FormerKey) && kept.verify(volume).is_ok() => {
                Ok(kept)
            }
            _ => Err(MountError::WrongKey {
                volume: volume.name.to_string(),
                reason: error.to_string(),
            }),
        }
    }

    fn parts(
        &self,
        volume: Volume,
        key: VolumeKey,
        client_file: ClientFile,
    ) -> Result<SessionParts, MountError> {
        let options = self.options;
        let tls = qsfs_proto::tls::client_config(&self.identity)
            .map_err(|error| MountError::Identity(error.to_string()))?;
        Ok(SessionParts {
            cluster: Arc::new(self.metad.clone()),
            connector: Arc::new(ZdbConnector { tls }),
            volume,
            key,
            dir: self.dir.clone(),
            media: Arc::new(DiskMedia),
            client: self.id,
            client_file,
            takeover: options.takeover,
            read_only: options.read_only,
            cache_limit_bytes: options.cache_limit_bytes,
            founder: Caller::current(),
            snapshot: options.snapshot.clone(),
            hide_snapshots: options.hide_snapshots,
        })
    }

    fn services(self) -> Services {
        let identity_store: Arc<dyn IdentityStore> = match &self.options.cluster_file {
            Some(file) if !self.uses_kit => Arc::new(ClusterFile(file.clone())),
            _ => Arc::new(KitIdentityStore::new(
                self.dir.kit(),
                self.options.kit.clone(),
            )),
        };
        let signer = Arc::new(self.metad.clone());
        Services {
            identity: self.identity.clone(),
            renewal: Renewal::new(self.identity, identity_store, signer, certificate::ADVICE),
            reporter: MountReporter {
                metad: self.metad,
                kit: self.kit.identity.client_name().unwrap_or_default(),
                kit_authority: self.kit.identity.authority(),
            },
        }
    }
}

/// Makes the volume save the addresses of the metadata nodes in its cluster file and in its state directory.
fn keeping_addresses(mut context: Context, options: &VolumeOptions, dir: &StateDir) -> Context {
    if let Some(file) = &options.cluster_file {
        context = context.keeping_addresses_in_file(file);
    }
    // A mere check of the options must not create the directory.
    match dir.root().is_dir() {
        true => context.keeping_addresses_in_dir(dir.root()),
        false => context,
    }
}

/// Whether the state directory belongs to a deleted volume whose name was used again. If so, its contents are moved to
/// a subdirectory.
async fn belongs_to_deleted_volume(
    file: &ClientFile,
    cluster: &dyn Cluster,
    volume: &Volume,
    dir: &StateDir,
) -> Result<bool, MountError> {
    let Some(former) = file.namesake(volume) else {
        return Ok(false);
    };
    if !matches!(
        cluster.volume_by_id(former).await,
        Err(MetadError::NoSuchVolume(_))
    ) {
        return Ok(false);
    }
    let kept = set_aside_deleted(dir, former)?;
    tracing::warn!(
        path = %kept.display(),
        "the state directory belonged to a deleted volume of the same name; \
         its contents were moved to this path, which you can remove if you do not need them"
    );
    Ok(true)
}

/// Returns the kit with the newest key and certificate. An earlier mount may have replaced them in the state
/// directory's copy of the kit.
fn newest_kit(kit: RecoveryKit, dir: &StateDir) -> RecoveryKit {
    let Ok(kept) = RecoveryKit::load(&dir.kit()) else {
        return kit;
    };
    if kept.key_id != kit.key_id && kept.has_key_of(&kit) {
        return kept.with_retired_of(&kit);
    }
    let kit = kit.with_retired_of(&kept);
    match kept.identity.supersedes(&kit.identity) {
        true => RecoveryKit {
            identity: kept.identity,
            ..kit
        },
        false => kit,
    }
}

fn load_kit(options: &VolumeOptions, dir: &StateDir) -> Result<RecoveryKit, MountError> {
    let path = options.kit.clone().unwrap_or_else(|| dir.kit());
    match RecoveryKit::load(&path) {
        Err(KitError::Io { reason, .. })
            if options.kit.is_none() && reason.kind() == std::io::ErrorKind::NotFound =>
        {
            Err(MountError::NoKey {
                volume: options.volume.to_string(),
                state_dir: dir.root().to_owned(),
            })
        }
        loaded => Ok(loaded?),
    }
}

/// Saves the kit in the state directory. If the former kit has a key that this kit lacks, the former kit stays under
/// another name, because retained states may need that key.
fn save_kit(kit: &RecoveryKit, dir: &StateDir) -> Result<(), KitError> {
    if let Ok(former) = RecoveryKit::load(&dir.kit())
        && former.volume_id == kit.volume_id
        && !kit.has_key_of(&former)
    {
        former.save(&dir.root().join(format!("volume-{}.kit", former.key_id)))?;
    }
    kit.save(&dir.kit())
}
