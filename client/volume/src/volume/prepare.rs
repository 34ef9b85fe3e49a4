//! What comes before a session: the lock of the state directory, the recovery kit, the certificate and the lookup of
//! the volume.

use super::report::MountReporter;
use super::{Services, VolumeOptions};
use crate::backends::ZdbConnector;
use crate::certificate::{self, KitIdentityStore};
use crate::cluster::Cluster;
use crate::error::MountError;
use crate::kit::{KitError, RecoveryKit};
use crate::session::SessionParts;
use crate::state::{ClientFile, StateLock, lock, set_aside_deleted};
use crate::store::layout::StateDir;
use qsfs_disk::media::DiskMedia;
use qsfs_fs::filesystem::Caller;
use qsfs_proto::api::{MetadError, Volume};
use qsfs_proto::client::MetadClient;
use qsfs_proto::identity::LiveIdentity;
use qsfs_proto::renewal::{ClusterFile, IdentityStore, Renewal};
use qsfs_zstor::id::ClientId;
use std::sync::Arc;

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
    let held = tokio::task::spawn_blocking(move || lock(&locking)).await;
    let held = held.map_err(|error| MountError::Task(error.to_string()))??;
    Ok((dir, held))
}

/// Loads the kit, context, volume and state directory, and checks that they belong together.
pub(super) async fn prepare(
    options: &VolumeOptions,
    dir: &StateDir,
) -> Result<(SessionParts, Services), MountError> {
    let kit = newest_kit(load_kit(options, dir)?, dir);
    let context = options.context.clone().unwrap_or_else(|| kit.context());
    let context = if kit.identity.supersedes(context.identity()) {
        context.with_identity(kit.identity.clone())
    } else {
        context
    };
    certificate::check(context.identity())?;
    let identity = LiveIdentity::from(context.identity());
    if context.cluster() != kit.cluster {
        return Err(MountError::Foreign {
            path: options.kit.clone().unwrap_or_else(|| dir.kit()),
            what: "cluster",
            found: kit.cluster.to_string(),
            wanted: context.cluster().to_string(),
        });
    }
    let known = ClientFile::load(dir)?;
    let client = match &known {
        Some(file) => file.client(&dir.client_file())?,
        None => ClientId::random(&mut rand::rng()),
    };
    let metad = MetadClient::new(context.endpoints().to_vec(), &identity, client)
        .map_err(MountError::metad("connect to metad"))?;
    let signer = Arc::new(metad.clone());
    let reporter = MountReporter {
        metad: metad.clone(),
        kit: kit.identity.client_name().unwrap_or_default(),
    };
    let cluster: Arc<dyn Cluster> = Arc::new(metad);
    let volume = cluster
        .volume(&options.volume)
        .await
        .map_err(MountError::metad("look up the volume"))?;
    check_kit(&kit, &volume)?;
    let client_file = match known {
        Some(file) if !belongs_to_deleted_volume(&file, cluster.as_ref(), &volume, dir).await? => {
            file
        }
        _ => ClientFile::new(client, context.cluster(), volume.id, &volume.name),
    };
    client_file.check(dir, context.cluster(), volume.id)?;
    client_file.save(dir)?;
    if options.kit.is_some() {
        kit.save(&dir.kit())?;
    }
    let tls = qsfs_proto::tls::client_config(&identity)
        .map_err(|error| MountError::Identity(error.to_string()))?;
    let identity_store: Arc<dyn IdentityStore> = match &options.cluster_file {
        Some(file) => Arc::new(ClusterFile(file.clone())),
        None => Arc::new(KitIdentityStore(dir.kit())),
    };
    let renewal = Renewal::new(identity, identity_store, signer, certificate::ADVICE);
    let parts = SessionParts {
        cluster,
        connector: Arc::new(ZdbConnector { tls }),
        volume,
        key: kit.key,
        dir: dir.clone(),
        media: Arc::new(DiskMedia),
        client,
        client_file,
        takeover: options.takeover,
        read_only: options.read_only,
        cache_limit_bytes: options.cache_limit_bytes,
        founder: Caller::current(),
        snapshot: options.snapshot.clone(),
        hide_snapshots: options.hide_snapshots,
    };
    Ok((parts, Services { renewal, reporter }))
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
    match RecoveryKit::load(&dir.kit()) {
        Ok(kept) if kept.key_id != kit.key_id && kept.has_key_of(&kit) => kept,
        Ok(kept) if kept.identity.supersedes(&kit.identity) => RecoveryKit {
            identity: kept.identity,
            ..kit
        },
        _ => kit,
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

fn check_kit(kit: &RecoveryKit, volume: &Volume) -> Result<(), MountError> {
    kit.verify(volume).map_err(|error| MountError::WrongKey {
        volume: volume.name.to_string(),
        reason: error.to_string(),
    })
}
