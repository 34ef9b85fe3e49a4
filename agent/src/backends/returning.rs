//! Takes a disk back that has been a backend before: after its machine was installed anew, or in another machine.
//!
//! ```text
//! marker ─▶ backend with that namespace ─▶ key on the disk ─▶ claim at metad ─▶ marker of this agent
//! ```
//!
//! Invariants: a disk that metad refuses keeps its marker and its data; every step can be repeated; the pieces are not
//! read, so the size of the disk does not matter; the delay of deletions never becomes shorter unasked.

use crate::AgentError;
use crate::backends::hosted::{self, BackendMarker, MARKER_FILE, PIECES_DIR, TAILS_DIR};
use crate::backends::notes::RejoinFile;
use crate::backends::tails::left;
use crate::backends::tails::sweep::restored_epoch;
use crate::config::{AgentConfig, AgentDir, HostedConfig};
use crate::metad::claims::Claimant;
use crate::scrub::presence;
use qsfs_proto::api::{Backend, Intent, LABEL_FILE, MetadError};
use qsfs_proto::client::MetadClient;
use qsfs_proto::units;
use qsfs_tail::internal::StoredTailFile;
use qsfs_zstor::id::{BackendId, ClusterId, DatafileId, VolumeId};
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};

/// The delay of deletions for a disk that shows that its agent had one, but not how long it was.
const ASSUMED_DELAY_S: u32 = 7 * 86_400;
/// The files of a backend that has never had a shard are not longer than this.
const EMPTY_FILE_BYTES_MAX: u64 = 64 << 10;

/// Points to the tails that the cluster has not continued. Without its system disk, no mount of this machine can.
pub(crate) fn describe_former_tails(client: &MetadClient) -> String {
    match restored_epoch(client) {
        0 => String::new(),
        start_s => format!(
            "\nthe last takeover or recovery may lack the last changes that this machine has written. `qsfs status` \
             then reports them, and `qsfs extract --state before-takeover-{start_s}` gets them too"
        ),
    }
}

/// A directory with the marker of a backend of this cluster.
#[derive(Debug, Clone)]
pub(crate) struct ReturningDisk {
    dir: PathBuf,
    marker: BackendMarker,
    /// The delay of deletions of its former agent.
    pub(crate) delete_delay_s: u32,
}

impl ReturningDisk {
    /// Reads a directory that is to become a backend. Returns `None` if it is vacant, and refuses foreign contents.
    pub(crate) fn inspect(cluster: ClusterId, dir: &Path) -> Result<Option<Self>, AgentError> {
        if hosted::is_vacant(dir).map_err(AgentError::io("list", dir))? {
            let mut above = dir.ancestors().skip(1);
            return match above.find(|above| above.join(MARKER_FILE).exists()) {
                Some(outer) => Err(AgentError::Backend {
                    path: dir.to_owned(),
                    reason: format!(
                        "it lies within the backend {}; choose a directory outside of that one",
                        outer.display()
                    ),
                }),
                None => Ok(None),
            };
        }
        let marker = BackendMarker::read(dir).map_err(|error| AgentError::Backend {
            path: dir.to_owned(),
            reason: format!("its file {MARKER_FILE} cannot be read: {error}"),
        })?;
        let marker = marker.ok_or_else(|| refuse_contents(dir))?;
        if marker.cluster != cluster {
            return Err(AgentError::OtherCluster {
                path: dir.to_owned(),
                found: marker.cluster.to_string(),
                wanted: cluster.to_string(),
            });
        }
        let delete_delay_s = match RejoinFile::read(dir).map_err(AgentError::io("read", dir))? {
            Some(file) => file.delete_delay_s,
            None if has_former_labels(dir) => ASSUMED_DELAY_S,
            None => 0,
        };
        Ok(Some(Self {
            dir: dir.to_owned(),
            marker,
            delete_delay_s,
        }))
    }

    pub(crate) fn namespace(&self) -> &str {
        &self.marker.namespace
    }

    /// Tells metad which segments with entries this disk has. Without the system disk, no mount can report them.
    pub(crate) async fn report_tails(
        &self,
        client: &MetadClient,
        backend: BackendId,
    ) -> Result<(), MetadError> {
        let mut segments = BTreeSet::new();
        for volume in client.volumes().await? {
            let mut files =
                StoredTailFile::open_all(&self.dir.join(TAILS_DIR), volume.id).unwrap_or_default();
            files.retain(|file| {
                let reader = file.reader.as_ref();
                file.segment.epoch.0 < client.began_anew()
                    && reader.is_none_or(|reader| reader.frames(0).next().is_some())
            });
            segments.extend(files.iter().map(|file| (volume.id, file.segment)));
        }
        left::report(client, backend, segments).await
    }

    /// Refuses a directory that a process has open.
    pub(crate) fn check_unused(&self) -> Result<(), AgentError> {
        let lock = File::open(self.dir.join(PIECES_DIR).join("lock"));
        match lock.map(|file| file.try_lock()) {
            Ok(Err(TryLockError::WouldBlock)) => Err(AgentError::BackendTaken {
                path: self.dir.clone(),
                owner: format!("{}/{}", self.marker.location, self.marker.node),
            }),
            _ => Ok(()),
        }
    }

    /// Decides what becomes of the disk, and changes `backend` and the delay in `config` accordingly. Returns the
    /// backend to [take over](Self::take_over), or `None` if the disk becomes a new one, and a text for the operator.
    pub(crate) fn plan(
        &self,
        known: &[Backend],
        config: &mut AgentConfig,
        backend: &mut HostedConfig,
    ) -> Result<(Option<Backend>, String), AgentError> {
        let dir = self.dir.display();
        let is_it =
            |known: &&Backend| known.address.tls && known.address.namespace == self.namespace();
        let former = known.iter().rfind(is_it);
        let mut text = match former {
            Some(former) if former.intent == Intent::Retire => format!(
                "{dir} was backend {}, which is retired, so it becomes a new backend; scrubs delete its old shards",
                former.id
            ),
            Some(former) => {
                self.check_has_pieces(former)?;
                backend.namespace = self.namespace().to_owned();
                backend.id = Some(former.id);
                // Stored labels and running mounts have the former password.
                if let Some(password) = &former.address.password {
                    backend.password = password.clone();
                }
                self.describe_takeover(former, config)
            }
            None => {
                backend.namespace = self.namespace().to_owned();
                format!(
                    "{dir} is a backend that the cluster does not list, so it gets a new id and keeps its contents"
                )
            }
        };
        if self.delete_delay_s > config.delete_delay_s {
            config.delete_delay_s = self.delete_delay_s;
            let _ = write!(
                text,
                "\nthe former agent of {dir} delayed deletions, so this agent delays them by {}; `qsfs agent \
                 set-delete-delay` changes that",
                units::seconds(self.delete_delay_s.into())
            );
        }
        let former = former.filter(|former| former.intent != Intent::Retire);
        Ok((former.cloned(), text))
    }

    fn describe_takeover(&self, former: &Backend, config: &AgentConfig) -> String {
        let Backend {
            id, location, node, ..
        } = former;
        let mut text = format!(
            "{} is backend {id} of {location}/{node}, and keeps its id and its shards",
            self.dir.display()
        );
        if *location != config.location {
            let _ = write!(
                text,
                "\nbackend {id} moves from {location} to {}; shards then move if a policy requires that",
                config.location
            );
        }
        if former.intent == Intent::Drain {
            let _ = write!(text, "\nbackend {id} is being drained, which continues");
        }
        text
    }

    /// Warns if the disk has data although the cluster places no shard on it. `former` is the result of [`Self::plan`].
    pub(crate) async fn warn_of_unused_data(
        &self,
        client: &MetadClient,
        former: Option<&Backend>,
    ) -> Result<String, AgentError> {
        if let Some(former) = former {
            let start = (VolumeId::from_bytes([0; 16]), DatafileId(0));
            if !client.backend_shards(former.id, start, 1).await?.is_empty() {
                return Ok(String::new());
            }
        }
        let pieces = self.dir.join(PIECES_DIR);
        let has_data = move || {
            let mut files = fs::read_dir(pieces).into_iter().flatten().flatten();
            Ok(files.any(|file| {
                file.metadata()
                    .is_ok_and(|file| file.len() > EMPTY_FILE_BYTES_MAX)
            }))
        };
        if !self.on_disk(has_data).await? {
            return Ok(String::new());
        }
        Ok(format!(
            "\nWARNING: the cluster uses none of the data on {}, so scrubs will delete it. That is right if its shards \
             were rebuilt elsewhere. But if files are missing since a `qsfs recover` without this disk, get them now \
             with `qsfs extract`, or recover again with all disks",
            self.dir.display()
        ))
    }

    /// An empty backend must not answer for one that has shards.
    fn check_has_pieces(&self, former: &Backend) -> Result<(), AgentError> {
        if self.dir.join(PIECES_DIR).is_dir() {
            return Ok(());
        }
        Err(AgentError::Backend {
            path: self.dir.clone(),
            reason: format!(
                "it has the marker of backend {}, but no directory {PIECES_DIR}; use the whole disk or a complete copy \
                 of it, or an empty directory for a new backend",
                former.id
            ),
        })
    }

    /// Makes this agent the one that serves `former`. The caller then saves `backend` in its configuration.
    pub(crate) async fn take_over(
        &self,
        former: &Backend,
        claimant: Claimant<'_>,
        backend: &HostedConfig,
    ) -> Result<(), AgentError> {
        let dir = self.dir.clone();
        let delay_s = self.delete_delay_s;
        let update =
            move || RejoinFile::update(&dir, delay_s).map_err(AgentError::io("write to", &dir));
        let key = self.on_disk(update).await?;
        presence::request(claimant.data, former.id)?;
        match claimant.take_over(backend, former.id, key).await {
            // An older metad knows no claims. The registration that follows finds the backend of the same agent.
            Err(MetadError::Invalid(_)) if former.agent == claimant.agent => {}
            Err(MetadError::Invalid(why)) => {
                return Err(self.failure(format!(
                    "a backend can move to another agent only when all metadata nodes have version 0.9.0 or later \
                     ({why}); upgrade them, or join with `--location {} --name {}`",
                    former.location, former.node
                )));
            }
            Err(MetadError::Exists(what)) => {
                return Err(self.failure(format!("it is a copy of {what}")));
            }
            Err(MetadError::Denied(why)) => return Err(self.failure(why)),
            claimed => claimed?,
        }
        let marker = BackendMarker::of(claimant.config, backend);
        if marker == self.marker {
            return Ok(());
        }
        let dir = self.dir.clone();
        self.on_disk(move || marker.write(&dir)).await
    }

    /// Runs work that blocks for as long as the disk does not respond.
    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, AgentError> + Send + 'static,
    ) -> Result<T, AgentError> {
        let done = tokio::task::spawn_blocking(work).await;
        done.map_err(|error| self.failure(error.to_string()))?
    }

    fn failure(&self, reason: String) -> AgentError {
        AgentError::Backend {
            path: self.dir.clone(),
            reason,
        }
    }
}

/// `qsfs init` and `qsfs backend replace` put a backend into a subdirectory, so its owner may name the whole disk.
fn refuse_contents(dir: &Path) -> AgentError {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let paths = entries.map(|entry| entry.path());
    match paths.filter(|path| path.join(MARKER_FILE).exists()).min() {
        Some(inner) => AgentError::Backend {
            path: dir.to_owned(),
            reason: format!(
                "it contains the backend {}; give that directory to take the backend back",
                inner.display()
            ),
        },
        None => AgentError::BackendNotEmpty(dir.to_owned()),
    }
}

/// Only an agent with a delay of deletions keeps the labels that it has replaced.
fn has_former_labels(dir: &Path) -> bool {
    let prefix = format!("{LABEL_FILE}.until-");
    let mut entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.any(|entry| entry.file_name().to_string_lossy().starts_with(&prefix))
}

/// Whether `dir` is a backend of the cluster of the agent in `data`. Fails if the directory has other contents, or if a
/// process has it open.
pub fn is_free_backend(data: &Path, dir: &Path) -> Result<bool, AgentError> {
    let config = AgentDir::read(data)?.ok_or_else(|| AgentError::NotJoined(data.to_owned()))?;
    let disk = ReturningDisk::inspect(config.cluster, dir)?;
    disk.map_or(Ok(false), |disk| disk.check_unused().map(|()| true))
}
