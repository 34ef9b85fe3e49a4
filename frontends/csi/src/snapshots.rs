//! The controller's snapshots. They are ordinary snapshots inside their volumes. Each has a secret, so that listing
//! them opens no volume.

use crate::controller::{Provisioner, open};
use crate::kubernetes::Secret;
use crate::requests::{name, page, snapshot_id};
use crate::v1 as csi;
use anyhow::{Result, bail};
use qsfs_proto::ErrorKind;
use qsfs_proto::api::{Mutation, SnapshotRequest};
use qsfs_proto::clock::now_ms;
use qsfs_volume::session::Session;
use std::time::{Duration, Instant};
use tonic::Status;

const SNAPSHOT: &str = "snapshot";
const WRITER_WAIT_MAX: Duration = Duration::from_secs(60);
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// How long a lease must have been expired before the controller opens the volume itself. The writer may only be cut
/// off from the network, and the controller must not fence it before Kubernetes would move its pods.
const WRITER_GONE_MS: u64 = 300_000;

fn snapshot_in(secret: &Secret) -> csi::Snapshot {
    let id = secret.get("id");
    let created = secret.get("created").parse().ok();
    csi::Snapshot {
        source_volume_id: id.split('@').next().unwrap_or_default().to_owned(),
        snapshot_id: id,
        size_bytes: secret.get("bytes").parse().unwrap_or(0),
        ready_to_use: created.is_some(),
        creation_time: created.map(|seconds| csi::Timestamp { seconds }),
    }
}

impl Provisioner {
    pub(crate) async fn snapshots(&self) -> Result<Vec<csi::Snapshot>> {
        Ok(self
            .api
            .list(SNAPSHOT)
            .await?
            .iter()
            .map(snapshot_in)
            .collect())
    }

    /// Returns the secret of a snapshot, or a new and empty secret if there is none.
    async fn snapshot_secret(&self, snapshot: &str) -> Result<Secret> {
        let name = format!("{SNAPSHOT}.{snapshot}");
        Ok(self
            .api
            .get(&name)
            .await?
            .unwrap_or_else(|| Secret::new(&name, SNAPSHOT)))
    }

    pub(crate) async fn ready_snapshot(
        &self,
        volume: &str,
        snapshot: &str,
    ) -> Result<csi::Snapshot> {
        let found = Some(snapshot_in(&self.snapshot_secret(snapshot).await?))
            .filter(|found| found.ready_to_use && found.source_volume_id == volume);
        Ok(found.ok_or_else(|| {
            Status::not_found(format!("volume {volume} has no snapshot {snapshot}"))
        })?)
    }

    pub(crate) async fn create_snapshot(
        &self,
        request: &csi::CreateSnapshotRequest,
    ) -> Result<csi::CreateSnapshotResponse> {
        let volume = name(&request.source_volume_id)?;
        let snapshot = name(&request.name)?;
        let mut secret = self.snapshot_secret(&snapshot).await?;
        let known = snapshot_in(&secret);
        if !known.snapshot_id.is_empty() && known.source_volume_id != volume {
            bail!(Status::already_exists(format!(
                "{snapshot} is a snapshot of {}",
                known.source_volume_id
            )));
        }
        if !known.ready_to_use {
            secret.set("id", &format!("{volume}@{snapshot}"));
            secret.set(
                "bytes",
                &self.find(&volume).await?.0.settings.quota_bytes.to_string(),
            );
            self.api.save(&mut secret).await?;
            self.change_snapshot(&volume, &snapshot, false).await?;
            secret.set("created", &(now_ms() / 1_000).to_string());
            self.api.save(&mut secret).await?;
        }
        Ok(csi::CreateSnapshotResponse {
            snapshot: Some(snapshot_in(&secret)),
        })
    }

    pub(crate) async fn delete_snapshot(&self, request: &csi::DeleteSnapshotRequest) -> Result<()> {
        let [volume, snapshot] = snapshot_id(&request.snapshot_id)?;
        let mut secret = self.snapshot_secret(&snapshot).await?;
        if snapshot_in(&secret).source_volume_id != volume {
            return Ok(());
        }
        secret.set("created", "");
        self.api.save(&mut secret).await?;
        match self.change_snapshot(&volume, &snapshot, true).await {
            Err(error) if qsfs_admin::kind_of(&error) != ErrorKind::NoSuchVolume => Err(error),
            _ => self.api.delete(&secret).await,
        }
    }

    pub(crate) async fn list_snapshots(
        &self,
        request: &csi::ListSnapshotsRequest,
    ) -> Result<csi::ListSnapshotsResponse> {
        let fits = |wanted: &str, found: &str| wanted.is_empty() || wanted == found;
        let wanted = self.snapshots().await?.into_iter().filter(|found| {
            found.ready_to_use
                && fits(&request.source_volume_id, &found.source_volume_id)
                && fits(&request.snapshot_id, &found.snapshot_id)
        });
        let entries = wanted.map(|found| {
            (
                found.snapshot_id.clone(),
                csi::list_snapshots_response::Entry {
                    snapshot: Some(found),
                },
            )
        });
        let (entries, next_token) = page(
            entries.collect(),
            &request.starting_token,
            request.max_entries,
        )?;
        Ok(csi::ListSnapshotsResponse {
            entries,
            next_token,
        })
    }

    /// Asks the writer to make or remove a snapshot. If the volume has no writer, the controller makes the change
    /// itself. Returns when the change is committed.
    pub(crate) async fn change_snapshot(
        &self,
        volume: &str,
        snapshot: &str,
        remove: bool,
    ) -> Result<()> {
        let connection = self.connect()?;
        let (_, kit) = self.find(volume).await?;
        let id = kit.volume_id;
        let request = SnapshotRequest {
            name: snapshot.parse()?,
            remove,
        };
        connection
            .apply(Mutation::RequestSnapshot {
                volume: id,
                request: request.clone(),
                done: false,
            })
            .await?;
        let dir = self.dir.join(id.to_string());
        let begun = Instant::now();
        while let Some(waiting) = connection
            .client()
            .tail(id)
            .await?
            .unwrap_or_default()
            .snapshot_request
        {
            if waiting != request || begun.elapsed() > WRITER_WAIT_MAX {
                bail!(Status::aborted(format!(
                    "the writer of {volume} has not committed the change of {snapshot} yet; see `qsfs status`"
                )));
            }
            let volume = connection.client().volume_by_id(id).await?;
            // If the directory exists, this controller died while it had the lease.
            if dir.exists()
                || volume
                    .lease
                    .is_none_or(|lease| lease.expires_ms + WRITER_GONE_MS < now_ms())
            {
                let change = async |session: &Session| {
                    session
                        .change_snapshot(waiting)
                        .await
                        .map_err(anyhow::Error::from_boxed)
                };
                match open(
                    volume.name.as_str(),
                    &kit,
                    &dir,
                    self.cluster.addresses(),
                    change,
                )
                .await
                {
                    Err(error) if qsfs_admin::kind_of(&error) == ErrorKind::Held => {}
                    done => return done,
                }
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        Ok(())
    }
}
