//! `qsfs mount --home`: a mount that writes while its location is the main home, and reads otherwise.
//!
//! The mount decides at its start, and is an ordinary writer or read-only mount from then on. When the decision would
//! be another, it unmounts and starts itself again. That also covers a takeover, after which any mount must compare its
//! state with that of the cluster, and set aside what the cluster lacks.

use super::MountArguments;
use anyhow::Context as _;
use qsfs_fuse_client::fuse::{MountedVolume, check_mount_point};
use qsfs_fuse_client::run::MountOptions;
use qsfs_proto::ErrorKind;
use qsfs_proto::api::MetadError;
use qsfs_proto::client::MetadClient;
use qsfs_proto::context::Context;
use qsfs_volume::error::MountError;
use qsfs_volume::internal::{TailError, is_same_client};
use qsfs_volume::kit::RecoveryKit;
use qsfs_volume::state::{ClientFile, lock};
use qsfs_volume::store::layout::StateDir;
use qsfs_volume::stranded;
use qsfs_zstor::id::{ClientId, Epoch, LocationName, VolumeId};
use qsfs_zstor::random::os_rng;
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

const LOOK_EVERY: Duration = Duration::from_secs(3);
/// The options that hold only for the first start of the process.
const ONLY_ONCE: [&str; 3] = ["--report-start", "--replace", "--discard-tail"];

/// All that the kind of the mount depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Situation {
    writes: bool,
    /// When the cluster last started again, as after a takeover.
    began_anew: u64,
    /// Whether nobody has become the writer since. Until then, unpushed changes of a reader may still be pushed.
    is_untouched: bool,
    /// The epoch of the volume, and that of its last rollback. A takeover may go back to an earlier state, which no
    /// running mount can continue.
    epoch: Epoch,
    rollback_epoch: Epoch,
}

/// Watches the cluster for a mount with `--home`.
pub(super) struct HomeWatch {
    client: MetadClient,
    /// What `client` was made from, and the cluster file that the user has named.
    context: Context,
    cluster_file: Option<PathBuf>,
    home: LocationName,
    volume: VolumeId,
    state_dir: StateDir,
    is_shared: bool,
    at_start: Situation,
}

/// Makes the bare mount point immutable. While the mount starts again, a program of root could otherwise create a file
/// there, which would not be in the volume, and would block the mount.
fn seal(dir: &Path) {
    let set_flag = || {
        let dir = std::fs::File::open(dir)?;
        std::io::Result::Ok(ioctl_setflags(
            &dir,
            ioctl_getflags(&dir)? | IFlags::IMMUTABLE,
        )?)
    };
    if let Err(error) = set_flag() {
        tracing::info!(%error, "the mount point takes files while the volume is not mounted; `chattr +i` \
                                prevents that");
    }
}

impl HomeWatch {
    /// Asks the cluster, and makes the mount read-only if it must not write now.
    pub(super) async fn decide(
        home: LocationName,
        arguments: &mut MountArguments,
        options: &MountOptions,
        cluster: Option<&Path>,
    ) -> anyhow::Result<Self> {
        if !arguments.replace {
            seal(&check_mount_point(&arguments.dir)?.path);
        }
        let context = options
            .context
            .as_ref()
            .context("--home needs a cluster file or a kit")?;
        let client = context
            .client(ClientId::random(&mut os_rng()))?
            .reading_copies();
        let mut watch = Self {
            volume: client.volume(&options.volume).await?.id,
            client,
            context: context.clone(),
            cluster_file: cluster.map(Path::to_owned),
            home,
            state_dir: StateDir::new(&options.state_dir),
            is_shared: super::parsed_options(arguments).shared,
            at_start: Situation {
                writes: false,
                began_anew: 0,
                is_untouched: false,
                epoch: Epoch(0),
                rollback_epoch: Epoch(0),
            },
        };
        watch.at_start = watch.look(watch.client.clone(), watch.at_start).await?;
        if arguments.replace {
            // A new process must be of the same kind as the old one. If that is outdated, the watch finds out.
            let mounted = MountedVolume::find(&arguments.dir);
            watch.at_start.writes =
                mounted.is_some_and(|mounted| mounted.options().contains(&"rw".to_owned()));
        }
        if !watch.at_start.writes && !arguments.replace {
            watch.keep_superseded_aside().await?;
        }
        if !watch.at_start.writes {
            const ONLY_FOR_WRITERS: [&str; 6] = [
                "shared",
                "leader_async",
                "write_behind",
                "never_lead",
                "writeback",
                "noopen",
            ];
            arguments
                .options
                .retain(|option| !ONLY_FOR_WRITERS.contains(&option.as_str()));
            arguments.options.push("ro".to_owned());
            arguments.shared = false;
            arguments.leader_async = false;
            arguments.write_behind = false;
            arguments.never_lead = false;
        }
        Ok(watch)
    }

    /// Sets the unpushed changes of this machine aside if another one writes now. A reader that showed them could not
    /// follow the volume any more. If the cluster has started again since, the mount itself does this.
    async fn keep_superseded_aside(&self) -> anyhow::Result<()> {
        let dir = &self.state_dir;
        let Some(own) = ClientFile::load(dir)? else {
            return Ok(());
        };
        let client = own.client(&dir.client_file())?;
        let lease = self.client.volume_by_id(self.volume).await?.lease;
        if lease.is_some_and(|lease| !is_same_client(client, lease.client))
            && own.epoch().0 >= self.at_start.began_anew
            && stranded::has_unpushed(dir)?
        {
            stranded::keep_aside(dir, own.epoch(), &lock(dir)?)?;
        }
        Ok(())
    }

    /// Asks for the situation. What is `known` from the last look saves a question.
    async fn look(&self, client: MetadClient, known: Situation) -> Result<Situation, MetadError> {
        let main = client.homes().await?.main;
        let volume = client.volume_by_id(self.volume).await?;
        let own = ClientFile::load(&self.state_dir).ok().flatten();
        let own = own.and_then(|file| file.client(&self.state_dir.client_file()).ok());
        // Leases are dated by leader time, which stays ahead for a while after a wrong clock.
        let now_ms = client.clock().dating_ms();
        let is_free = volume.lease.is_none_or(|lease| {
            own.is_some_and(|own| is_same_client(own, lease.client)) || lease.expires_ms < now_ms
        });
        let is_main = main.is_none_or(|main| main == self.home);
        let began_anew = client.began_anew();
        Ok(Situation {
            epoch: volume.epoch,
            rollback_epoch: match volume.epoch == known.epoch {
                true => known.rollback_epoch,
                false => client.retention(self.volume).await?.rollback_epoch,
            },
            writes: !client.reads_copy() && (self.is_shared || (is_main && is_free)),
            began_anew,
            is_untouched: began_anew > 0 && volume.epoch.0 == began_anew,
        })
    }

    fn is_outdated_by(&self, now: Situation) -> bool {
        let then = self.at_start;
        (now.writes, now.began_anew) != (then.writes, then.began_anew)
            || (!now.writes && now.is_untouched != then.is_untouched)
    }

    /// Whether a takeover has begun this epoch, and the mount has not loaded its state. The owner's own rollback may be
    /// meant to shut this mount out.
    async fn has_fallen_back(
        &self,
        client: &MetadClient,
        epoch: Epoch,
    ) -> Result<bool, MetadError> {
        if ClientFile::load(&self.state_dir)
            .ok()
            .flatten()
            .is_some_and(|own| own.epoch() >= epoch)
        {
            return Ok(false);
        }
        let name = client.volume_by_id(self.volume).await?.name;
        Ok(client.status().await?.volumes.iter().any(|volume| {
            volume.name == name.as_str()
                && volume.set_aside.is_some_and(|aside| aside.epoch == epoch.0)
        }))
    }

    /// Finds a certificate that was renewed, or is of a new authority, in the files in which the mount keeps its own.
    fn newer_than(&self, known: &Context) -> Option<Context> {
        let file = Context::find(self.cluster_file.as_deref()).ok();
        let kit = RecoveryKit::load(&self.state_dir.kit())
            .ok()
            .map(|kit| kit.context());
        let is_newer = |found: &Context| {
            let (new, old) = (found.identity(), known.identity());
            found.cluster() == known.cluster()
                && (new.supersedes(old) || new.has_newer_authority_than(old))
        };
        file.into_iter().chain(kit).find(is_newer)
    }

    /// Returns when the mount must start again. While the cluster does not answer, the mount stays as it is.
    pub(super) async fn until_outdated(&self) {
        let mut context = self.context.clone();
        let mut client = self.client.clone();
        let mut known = self.at_start;
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            // The state of any node is enough to see that nothing has changed.
            let roughly = client.monotonic(|client| self.look(client, known)).await;
            known = *roughly.as_ref().unwrap_or(&known);
            if roughly.is_err()
                && let Some(newer) = self.newer_than(&context)
                && let Ok(new) = newer.client(ClientId::random(&mut os_rng()))
            {
                context = newer;
                client = new.reading_copies();
            }
            if known.rollback_epoch > self.at_start.rollback_epoch
                && self
                    .has_fallen_back(&client, known.rollback_epoch)
                    .await
                    .unwrap_or(false)
            {
                tracing::warn!(
                    "a takeover has gone back to an earlier state; the volume is mounted again"
                );
                return;
            }
            if roughly.is_ok_and(|now| self.is_outdated_by(now))
                && let Ok(now) = self.look(client.clone(), known).await
                && self.is_outdated_by(now)
            {
                let kind = if now.writes { "writable" } else { "read-only" };
                tracing::warn!(
                    "the main home or the writer has changed; the volume is mounted again, {kind}"
                );
                return;
            }
        }
    }

    /// Starts the mount again if its end asks for that, and otherwise returns how it has ended.
    pub(super) async fn restart_after(
        &self,
        ended: anyhow::Result<()>,
        is_outdated: bool,
    ) -> anyhow::Result<()> {
        let mut more = None;
        match &ended {
            Ok(()) if is_outdated => {}
            Err(error) if is_outdated => tracing::warn!("{error:#}"),
            // Another mount has been quicker, and this one becomes a reader.
            Err(error) if crate::exit::kind_of(error) == ErrorKind::Held && !self.is_shared => {
                tracing::warn!("{error:#}");
                tokio::time::sleep(LOOK_EVERY).await;
            }
            // The missing part is at the former main home, and the takeover has decided to continue without it.
            Err(error)
                if self.at_start.is_untouched
                    && matches!(
                        error.downcast_ref(),
                        Some(MountError::TailUnreadable(TailError::Gap(_)))
                    )
                    && !self.is_shared =>
            {
                more = Some("--discard-tail");
            }
            _ => return ended,
        }
        let repeated = std::env::args_os()
            .skip(1)
            .filter(|word| !ONLY_ONCE.iter().any(|once| word == once));
        let error = qsfs_admin::program::command()?
            .args(repeated)
            .args(more)
            .exec();
        Err(error).context("starting the mount again")
    }
}
