//! The clients and running processes of the cluster. Clients are replicated; reports of processes are only in the
//! leader's memory.

use super::{Service, certificates};
use crate::node::consensus::Consensus;
use crate::state::clients::KITS_MAX;
use crate::state::command::Command;
use async_trait::async_trait;
use qsfs_proto::api::{KnownClient, MetadError, ProcessReport, Role, Secret};
use qsfs_proto::identity::{METAD_CLIENT_NAME, PeerIdentity, VolumeScope, client_name_of_pem};
use qsfs_proto::server::{CallError, Directory};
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
        if name == METAD_CLIENT_NAME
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
            since_ms: self.wall_ms(),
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
}

async fn propose(consensus: &Consensus, command: Command) {
    if let Err(error) = consensus.propose_internal(command).await {
        tracing::debug!(?error, "a client was not recorded");
    }
}

/// Whether a name has the form of the name of a recovery kit. Kits are fenced together with their client, so a client
/// must not be able to pass off another client as its kit.
fn is_kit_name(name: &str) -> bool {
    name.strip_prefix("kit-")
        .is_some_and(|id| id.len() == 8 && id.chars().all(|digit| digit.is_ascii_hexdigit()))
}

#[async_trait]
impl Directory for Service {
    fn check(&self, name: &str) -> Result<(), CallError> {
        if self.read(|state| state.is_fenced(name))? {
            let text = format!(
                "the certificate {name} was fenced; ask an admin for a token, and run `qsfs client join`"
            );
            return Err(MetadError::Denied(text).into());
        }
        Ok(())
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
        if let Some(kit) = client_name_of_pem(pem) {
            let subject = volume.map_or("*".to_owned(), |id| id.to_string());
            self.record_new_client((Role::Client, &subject), &kit).await;
            self.record_client((caller.role, &caller.subject), name, Some(&kit))
                .await;
        }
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
        if !is_agent
            && is_kit_name(&report.kit)
            && report.kit != name
            && let Ok(volume) = report.volume.parse()
            && let Some(volume) = self.read(|state| state.volume_id(&volume))?
        {
            self.record_client((Role::Client, &volume.to_string()), &report.kit, None)
                .await;
            self.record_client((caller.role, &caller.subject), name, Some(&report.kit))
                .await;
        }
        let report = ProcessReport {
            role: if is_agent { "agent" } else { "mount" }.to_owned(),
            name: name.to_owned(),
            received_ms: now_ms,
            ..report
        };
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
                reports.retain(|_, old| old.received_ms + REPORT_LIFE_MS > now_ms);
            }
            if is_agent || reports.len() < REPORTS_MAX {
                reports.insert(key, report);
            }
        });
        if is_agent {
            self.read(|state| state.fenced_clients())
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
        self.read(|state| state.clients())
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
