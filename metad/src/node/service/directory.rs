//! The clients and running processes of the cluster. Clients are replicated; reports of processes are only in the
//! leader's memory.

mod node_fences;
mod shared_mounts;

use super::{Service, certificates};
use crate::node::consensus::Consensus;
use crate::node::membership::names::is_kit_name;
use crate::state::clients::KITS_MAX;
use crate::state::command::Command;
use async_trait::async_trait;
use qsfs_proto::api::{
    AuditAction, AuditEvent, FollowerReport, KnownClient, MetadError, ProcessReport, Role, Secret,
};
use qsfs_proto::identity::{
    METAD_CLIENT_NAME, PeerIdentity, VolumeScope, client_name_of_pem, is_local_admin_name,
    volume_subject,
};
use qsfs_proto::server::{CallError, Directory, RetentionService as _, may_access_volume};
use qsfs_proto::ticket::{Ticket, TicketUse};
use qsfs_zstor::id::VolumeId;
use std::sync::Arc;

/// Age at which the report of a process is dropped.
const REPORT_LIFE_MS: u64 = 10_000;
/// Maximum number of reports that are kept: one for each connection that a node accepts.
const REPORTS_MAX: usize = 4_096;
/// Maximum size of a report as JSON. The report of a mount that has seen all kinds of requests has about 3 KiB.
const REPORT_BYTES_MAX: usize = 64 << 10;

impl Service {
    fn wall_ms(&self) -> u64 {
        self.consensus.machine().environment().clock.now_ms()
    }

    /// Returns the command that records a client and its recovery kit. Returns `None` if both are known already, or if
    /// this node cannot propose the command.
    fn client_news(
        &self,
        (role, subject): (Role, &str),
        name: &str,
        kit: Option<&str>,
    ) -> Option<Command> {
        let has_kit = |known: KnownClient| {
            kit.is_none_or(|kit| {
                known.kits.len() >= KITS_MAX || known.kits.iter().any(|known| known == kit)
            })
        };
        if is_unlisted(name)
            || !self.consensus.leads()
            || self
                .read(|state| state.client(name))
                .ok()?
                .is_some_and(has_kit)
        {
            return None;
        }
        Some(Command::RecordClient(KnownClient {
            name: name.to_owned(),
            role,
            subject: subject.to_owned(),
            since_ms: self.consensus.now_ms(),
            fenced: false,
            kits: kit.map(str::to_owned).into_iter().collect(),
        }))
    }

    /// Records a client that has just got its certificate, and may not connect for a long time.
    pub(crate) async fn record_new_client(&self, who: (Role, &str), name: &str) {
        if let Some(command) = self.client_news(who, name, None) {
            self.consensus.wait_for_level(&command).await;
            propose(&self.consensus, command).await;
        }
    }

    /// Records a client. If that fails, its next report tries again.
    async fn record_client(&self, who: (Role, &str), name: &str, kit: Option<&str>) {
        if let Some(command) = self.client_news(who, name, kit) {
            propose(&self.consensus, command).await;
        }
    }

    /// Records a certificate that the caller has got for a kit, in the list of clients and in the audit log.
    async fn record_issued(
        &self,
        (caller, name): (&PeerIdentity, &str),
        volume: Option<VolumeId>,
        read_only: bool,
        pem: &str,
    ) {
        let Some(kit) = client_name_of_pem(pem) else {
            return;
        };
        let subject = match volume {
            Some(id) if read_only => volume_subject(id, true),
            Some(id) => id.to_string(),
            None => "*".to_owned(),
        };
        self.record_new_client((Role::Client, &subject), &kit).await;
        self.record_client((caller.role, &caller.subject), name, Some(&kit))
            .await;
        let text = format!(
            "issued a certificate that {}",
            self.describe_rights(volume, read_only)
        );
        self.record(AuditEvent::new(name, AuditAction::Credential, kit, text))
            .await;
    }

    /// Says what a client may do, such as `may read photos`. `None` stands for all volumes.
    pub(crate) fn describe_rights(&self, volume: Option<VolumeId>, read_only: bool) -> String {
        let name = |id: VolumeId| {
            let volume = self.require_volume(id);
            volume.map_or(id.to_string(), |volume| volume.name.to_string())
        };
        let verb = if read_only { "read" } else { "write" };
        format!(
            "may {verb} {}",
            volume.map_or("all volumes".to_owned(), name)
        )
    }

    /// Records that a mount uses the kit in its report. Kits are fenced together with their client, so a client may
    /// only name a kit of a volume that it may write.
    async fn record_reported_kit(
        &self,
        caller: &PeerIdentity,
        name: &str,
        report: &ProcessReport,
    ) -> Result<(), CallError> {
        let kit = report.kit.as_str();
        if !caller.is_read_only()
            && is_kit_name(kit)
            && kit != name
            && let Ok(volume) = report.volume.parse()
            && let Some(volume) = self.read(|state| state.volume_id(&volume))?
            && may_access_volume(caller, volume)
        {
            let subject = volume.to_string();
            let known = self.read(|state| state.client(kit))?;
            if known.is_none_or(|known| known.subject.starts_with(&subject)) {
                self.record_client((Role::Client, &subject), kit, None)
                    .await;
                self.record_client((caller.role, &caller.subject), name, Some(kit))
                    .await;
            }
        }
        Ok(())
    }
}

async fn propose(consensus: &Consensus, command: Command) {
    if let Err(error) = consensus.propose_internal(command).await {
        tracing::debug!(?error, "a client was not recorded");
    }
}

/// Whether a name is one that a metadata node gives to its own certificates, which are neither listed nor fenced. A
/// leader of an older version may have recorded it.
fn is_unlisted(name: &str) -> bool {
    name == METAD_CLIENT_NAME || is_local_admin_name(name)
}

/// Limits what a mount says about itself to what its certificate permits.
fn permitted_follower(
    caller: &PeerIdentity,
    mut follower: FollowerReport,
) -> Option<FollowerReport> {
    if caller.is_read_only() {
        follower.standby = false;
        follower.accepts_handover = Some(false);
    }
    match caller.volume_scope() {
        Some(VolumeScope::One(own)) if !follower.follows(own) => None,
        _ => Some(follower),
    }
}

#[async_trait]
impl Directory for Service {
    fn check(&self, name: &str) -> Result<(), CallError> {
        if is_unlisted(name) || !self.read(|state| state.is_fenced(name))? {
            return Ok(());
        }
        let advice = match self
            .read(|state| state.client(name))?
            .map(|known| known.role)
        {
            Some(Role::Agent) => {
                "ask an admin for a token, and run `qsfs certificate renew --data DIR --token-file FILE`"
            }
            Some(Role::Admin) => {
                "run `qsfs certificate renew --authority DATA` on the machine of a metadata node"
            }
            _ => {
                "ask an admin for a new kit, and run `qsfs join --kit FILE`; a client that has joined with a token \
                  needs a new token for `qsfs client join`"
            }
        };
        Err(MetadError::Denied(format!("the certificate {name} was fenced; {advice}")).into())
    }

    fn seen(&self, caller: &PeerIdentity, name: &str) {
        if let Some(command) = self.client_news((caller.role, &caller.subject), name, None)
            && let Ok(recording) = Arc::clone(&self.recording).try_lock_owned()
        {
            let consensus = self.consensus.clone();
            tokio::spawn(async move {
                propose(&consensus, command).await;
                drop(recording);
            });
        }
    }

    async fn issued(&self, caller: &PeerIdentity, name: &str, volume: Option<VolumeId>, pem: &str) {
        self.record_issued((caller, name), volume, false, pem).await;
    }

    async fn issue_read_only(
        &self,
        caller: &PeerIdentity,
        name: &str,
        volume: VolumeId,
        csr_pem: &str,
    ) -> Result<String, CallError> {
        let subject = volume_subject(self.require_volume(volume)?.id, true);
        let signed = self
            .authority
            .sign(csr_pem, Role::Client, &subject, self.certificate_life()?);
        let pem = signed.map_err(|error| MetadError::Invalid(error.to_string()))?;
        self.record_issued((caller, name), Some(volume), true, &pem)
            .await;
        Ok(pem)
    }

    async fn prepare_fence(
        &self,
        caller: &PeerIdentity,
        names: &[String],
    ) -> Result<(), CallError> {
        if let Some(name) = names.iter().find(|name| is_unlisted(name)) {
            let text = format!(
                "{name} cannot be fenced, because every metadata node can make such a certificate"
            );
            return Err(MetadError::Invalid(text).into());
        }
        self.prepare_node_fences(caller, names).await?;
        let now_ms = self.wall_ms();
        self.memory.with_term(|term| {
            let processes = term.processes.values();
            term.fenced_followers.note_fence(names, processes, now_ms);
        });
        Ok(())
    }

    fn renew(&self, caller: &PeerIdentity, name: &str, csr_pem: &str) -> Result<String, CallError> {
        certificates::renew(self, caller, Some(name), csr_pem)
    }

    async fn report(
        &self,
        caller: &PeerIdentity,
        name: &str,
        report: ProcessReport,
    ) -> Result<Vec<String>, CallError> {
        if serde_json::to_vec(&report).is_ok_and(|json| json.len() > REPORT_BYTES_MAX) {
            return Err(MetadError::Invalid(format!(
                "a report has at most {REPORT_BYTES_MAX} bytes"
            ))
            .into());
        }
        let is_agent = caller.role == Role::Agent;
        let now_ms = self.wall_ms();
        let name = if is_agent {
            &caller.subject
        } else {
            self.record_reported_kit(caller, name, &report).await?;
            name
        };
        let mut report = ProcessReport {
            role: if is_agent { "agent" } else { "mount" }.to_owned(),
            name: name.to_owned(),
            received_ms: now_ms,
            follower: report
                .follower
                .and_then(|follower| permitted_follower(caller, follower)),
            writes_at_main_home: caller
                .is_read_only()
                .then_some(false)
                .or(report.writes_at_main_home),
            ..report
        };
        self.check_shared_report(caller, &mut report)?;
        if is_agent {
            self.consensus.compare_clock(&report);
        }
        // One agent has one process. Several mounts may share a certificate.
        let key = match is_agent {
            true => name.to_owned(),
            false => format!("{name} {} {}", report.host, report.pid),
        };
        self.memory.with_term(|term| {
            if is_agent {
                term.record_repair_traffic(&report, self.consensus.now_ms());
            }
            let reports = &mut term.processes;
            if reports.remove(&key).is_none() {
                term.fenced_followers.note_start(&report);
                reports.retain(|_, old| old.received_ms + REPORT_LIFE_MS > now_ms);
            }
            if is_agent || reports.len() < REPORTS_MAX {
                reports.insert(key, report);
            }
        });
        if is_agent {
            let mut names = self.read(|state| state.fenced_clients())?;
            names.retain(|name| !is_unlisted(name));
            Ok(names)
        } else {
            Ok(Vec::new())
        }
    }

    fn processes(&self, caller: &PeerIdentity) -> Result<Vec<ProcessReport>, CallError> {
        let now_ms = self.wall_ms();
        let members = self.read(|state| state.members())?;
        let nodes = members.iter().filter_map(|member| {
            let info = self.network.info_of(member.id)?;
            Some(ProcessReport {
                role: "metad".to_owned(),
                name: member.name.to_string(),
                version: info.program,
                clock_ms: now_ms.saturating_add_signed(info.clock_ahead_ms),
                received_ms: now_ms,
                ..info.process
            })
        });
        let mut all: Vec<_> = nodes.collect();
        self.memory
            .with_term(|term| all.extend(term.processes.values().cloned()));
        let sees_mounts =
            !matches!(caller.volume_scope(), Some(VolumeScope::One(_))) && !caller.is_provisioner();
        // A writer must know which snapshots the followers of its volume are reading.
        let follows_own = |report: &ProcessReport| match (caller.volume_scope(), &report.follower) {
            (Some(VolumeScope::One(own)), Some(follower)) => follower.follows(own),
            _ => false,
        };
        all.retain(|report| {
            report.received_ms + REPORT_LIFE_MS > now_ms
                && (sees_mounts || report.role != "mount" || follows_own(report))
        });
        Ok(all)
    }

    fn clients(&self) -> Result<Vec<KnownClient>, CallError> {
        let mut clients = self.read(|state| state.clients())?;
        // The row of a metadata node matters only as its fence. The members say which other nodes exist.
        clients.retain(|known| {
            !is_unlisted(&known.name) && (known.role != Role::Metad || known.fenced)
        });
        clients.extend(
            self.members_as_clients()?
                .into_iter()
                .map(|(_, known)| known),
        );
        Ok(clients)
    }

    fn web_ticket(&self, caller: &PeerIdentity, name: &str) -> Secret {
        let ticket = Ticket {
            peer: caller.clone(),
            name: name.to_owned(),
            issued_ms: self.wall_ms(),
        };
        Secret(ticket.sign(&self.authority, TicketUse::Link))
    }
}
