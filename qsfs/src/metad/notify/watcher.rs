//! The task of a node that reads the status and the audit log, and delivers what its outbox has.

use super::destination::{CommandOutput, Destination};
use super::outbox::{AuditCursor, Delivery, Outbox, has_senior};
use super::webhook::HttpRefusal;
use crate::units::{millis, now_ms};
use qsfs_admin::{ClusterConnection, message};
use qsfs_metad::node::datadir::{DataDir, NodeFile};
use qsfs_proto::api::{ProcessReport, Role};
use qsfs_proto::backoff::Backoff;
use qsfs_proto::ca::CertificateAuthority;
use qsfs_proto::client::MetadClient;
use qsfs_proto::context::Context;
use qsfs_proto::identity::{KeyRequest, METAD_CLIENT_NAME, write_private};
use qsfs_proto::process;
use qsfs_proto::status::{Finding, FindingKind, StatusVerdict};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;

/// The outbox in the data directory. If it is lost, the present findings are sent again.
const OUTBOX_FILE: &str = "notify.json";
/// Bounds of the time between two looks at the cluster, which is a quarter of `--notify-after`.
const LOOK_INTERVAL_MIN: Duration = Duration::from_millis(250);
const LOOK_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// Longest pause between two attempts to deliver a notice.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(300);
/// Maximum number of notices per look. Chat services take about one per second.
const NOTICES_PER_LOOK_MAX: usize = 10;
/// Lifetime of the certificate with which the cluster is read. It allows for clocks that differ.
const READER_LIFE: Duration = Duration::from_secs(24 * 3_600);
/// Age at which the connection gets a new certificate.
const RECONNECT_AFTER: Duration = Duration::from_secs(3_600);

/// Logs that notifications fail, and makes `qsfs doctor` say so.
pub(super) fn report_failure(error: &anyhow::Error) {
    let text = format!(
        "notifications are not delivered: {}; try `qsfs metad notify-test` on this node",
        message(error)
    );
    tracing::warn!("{text}");
    process::describe(|own| {
        own.notify_id.clear();
        own.warnings = vec![text];
    });
}

pub(super) struct Watcher {
    data: PathBuf,
    node: NodeFile,
    authority: CertificateAuthority,
    destination: Destination,
    after: Duration,
    outbox: Outbox,
    /// What this node tells the others while its deliveries succeed.
    offer: Option<ProcessReport>,
    backoff: Backoff,
    retry_at: Instant,
}

fn look_interval(after: Duration) -> Duration {
    (after / 4).clamp(LOOK_INTERVAL_MIN, LOOK_INTERVAL_MAX)
}

impl Watcher {
    pub(super) fn new(
        data: &Path,
        (node, authority): (NodeFile, CertificateAuthority),
        destination: Destination,
        after: Duration,
    ) -> Self {
        let saved = std::fs::read(data.join(OUTBOX_FILE)).unwrap_or_default();
        let mut outbox = serde_json::from_slice(&saved).unwrap_or_else(|_| {
            let mut new = Outbox::default();
            new.audit.since_ms = now_ms().saturating_sub(millis(after));
            new
        });
        outbox.resume();
        let mut watcher = Self {
            data: data.to_owned(),
            node,
            authority,
            destination,
            after,
            outbox,
            offer: None,
            backoff: Backoff::new(look_interval(after), RETRY_PAUSE_MAX),
            retry_at: Instant::now(),
        };
        watcher.offer_to_send();
        watcher
    }

    fn offer_to_send(&mut self) {
        let offer = ProcessReport {
            name: self.node.name.to_string(),
            notify_id: self.destination.id(self.authority.key_pem().0.as_bytes()),
            notify_since_ms: now_ms(),
            ..ProcessReport::default()
        };
        process::describe(|own| {
            own.notify_id.clone_from(&offer.notify_id);
            own.notify_since_ms = offer.notify_since_ms;
            own.warnings.clear();
        });
        self.offer = Some(offer);
    }

    /// Runs until it is dropped.
    pub(super) async fn run(mut self) {
        let mut connection: Option<(Instant, ClusterConnection)> = None;
        let mut saved = Outbox::default();
        loop {
            tokio::time::sleep(look_interval(self.after)).await;
            connection.take_if(|(since, _)| since.elapsed() > RECONNECT_AFTER);
            let looked = async {
                let (since, open) = match connection.take() {
                    Some(open) => open,
                    None => (Instant::now(), self.connect()?),
                };
                self.look(open.client()).await?;
                // After a failure, the next connection starts from the newest addresses of the peers.
                connection = Some((since, open));
                anyhow::Ok(())
            };
            if let Err(error) = looked.await {
                let text = format!(
                    "this node cannot read the status of the cluster: {}",
                    message(&error)
                );
                let finding = Finding::new(
                    FindingKind::NoQuorum,
                    "metad",
                    StatusVerdict::Critical,
                    text,
                );
                self.outbox
                    .observe(&[finding], millis(self.after), now_ms());
                // The node that should have sent the other notices may be among the lost ones.
                if self.outbox.next().is_some() {
                    self.outbox.take_over();
                }
            }
            self.deliver().await;
            if self.outbox != saved {
                saved.clone_from(&self.outbox);
                self.save().await;
            }
        }
    }

    /// Connects like the web page, because only the leader knows the whole status.
    fn connect(&self) -> anyhow::Result<ClusterConnection> {
        let request = KeyRequest::new()?;
        let who = (Role::Admin, "notify");
        let certificate = self.authority.sign_named(
            request.csr_pem(),
            who,
            Some(METAD_CLIENT_NAME),
            READER_LIFE,
        )?;
        let identity = request.finish(certificate, self.authority.ca_pem().to_owned())?;
        let endpoints = [
            vec![DataDir::read(&self.data)?.0.advertise],
            DataDir::peers_of(&self.data)?,
        ]
        .concat();
        ClusterConnection::without_file(Context::new(endpoints, identity, None))
    }

    async fn look(&mut self, client: &MetadClient) -> anyhow::Result<()> {
        let status = client.status().await?;
        self.outbox
            .observe(&status.findings, millis(self.after), now_ms());
        let cursor = &mut self.outbox.audit;
        if cursor.began_anew != client.began_anew() {
            *cursor = AuditCursor {
                number: 0,
                since_ms: cursor.since_ms,
                began_anew: client.began_anew(),
            };
        }
        // A leader of an older version has no audit log.
        match client.stale().audit(cursor.number, cursor.since_ms).await {
            Ok(events) => self.outbox.observe_audit(&events, now_ms()),
            Err(error) => tracing::debug!(%error, "the audit log was not read for notifications"),
        }
        if self.outbox.is_empty() {
            return Ok(());
        }
        let processes = client.processes().await.unwrap_or_default();
        match &self.offer {
            Some(offer) if has_senior(&processes, offer) => self.outbox.stand_by(now_ms()),
            // A node whose deliveries fail keeps trying, because the others may fail too.
            _ => self.outbox.take_over(),
        }
        Ok(())
    }

    async fn deliver(&mut self) {
        for _ in 0..NOTICES_PER_LOOK_MAX {
            let Some(notice) = self
                .outbox
                .next()
                .filter(|_| Instant::now() >= self.retry_at)
            else {
                return;
            };
            let json = notice.to_json(&self.node.cluster.to_string(), self.node.name.as_str());
            match self.destination.send(json, CommandOutput::Discarded).await {
                Ok(()) => {
                    self.outbox.record(Delivery::Done);
                    self.backoff.reset();
                    if self.offer.is_none() {
                        tracing::info!("notifications are delivered again");
                        self.offer_to_send();
                    }
                }
                Err(error) => {
                    let objects = error
                        .downcast_ref()
                        .is_some_and(HttpRefusal::is_about_message);
                    self.outbox.record(if objects {
                        Delivery::Objected
                    } else {
                        Delivery::Failed
                    });
                    self.retry_at = Instant::now() + self.backoff.next_pause();
                    self.offer = None;
                    report_failure(&error.context(self.destination.to_string()));
                }
            }
        }
    }

    async fn save(&self) {
        let file = self.data.join(OUTBOX_FILE);
        let json = serde_json::to_vec(&self.outbox).expect("plain data always encodes");
        if let Ok(Err(error)) =
            tokio::task::spawn_blocking(move || write_private(&file, &json)).await
        {
            tracing::warn!(%error, "cannot save what was notified; a restart may repeat notifications");
        }
    }
}
