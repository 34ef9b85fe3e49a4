//! Passes a permitted query to the service, and removes from the answer what the caller may not see.

use super::authorization::{may_access_volume, may_see_password};
use super::grpc::GrpcService;
use super::{CallError, Directory, RecordPage, RetentionService};
use crate::api::{AuditAction, AuditEvent, MetadError};
use crate::identity::PeerIdentity;
use crate::query::{Answer, Query};

impl From<RecordPage> for Answer {
    fn from(page: RecordPage) -> Self {
        match page {
            RecordPage::Records(records) => Self::Records(records),
            RecordPage::Skipped(last) => Self::Skipped(last),
        }
    }
}

impl GrpcService {
    fn directory(&self) -> Result<&dyn Directory, MetadError> {
        self.service
            .directory()
            .ok_or_else(|| MetadError::Invalid("this service does not know clients".into()))
    }

    fn retention(&self) -> Result<&dyn RetentionService, MetadError> {
        self.service
            .retention()
            .ok_or_else(|| MetadError::Invalid("this service retains no states".into()))
    }

    /// Asks the service and filters its answer. `client` is the name of the caller, if its certificate has
    /// one. `resumes` says whether the caller understands [`Answer::Skipped`].
    #[expect(clippy::too_many_lines, reason = "one arm for each kind of query")]
    pub(super) async fn answer(
        &self,
        peer: &PeerIdentity,
        client: Option<&str>,
        query: Query,
        resumes: bool,
    ) -> Result<Answer, CallError> {
        let service = &self.service;
        let named = service.directory().zip(client);
        let name = client.unwrap_or(&peer.subject);
        let answer = match query {
            Query::Report(report) => {
                Answer::FencedClients(self.directory()?.report(peer, name, *report).await?)
            }
            Query::Processes => Answer::Processes(self.directory()?.processes(peer)?),
            Query::Clients => Answer::Clients(self.directory()?.clients()?),
            Query::WebTicket => Answer::WebTicket(self.directory()?.web_ticket(peer, name)),
            Query::Volume(name) => {
                let volume = service.volume(peer, &name).await?;
                if !may_access_volume(peer, volume.id) {
                    let text = format!("the certificate does not open volume {name}");
                    return Err(MetadError::Denied(text).into());
                }
                Answer::Volume(Box::new(volume))
            }
            Query::VolumeById(id) => {
                Answer::Volume(Box::new(service.volume_by_id(peer, id).await?))
            }
            Query::Volumes => {
                let mut volumes = service.volumes(peer).await?;
                volumes.retain(|volume| may_access_volume(peer, volume.id));
                Answer::Volumes(volumes)
            }
            Query::Tail(volume) => Answer::Tail(service.tail(volume).await?),
            Query::Breaks(volume) => Answer::Breaks(self.retention()?.breaks(volume)?),
            Query::Forks(volume) => Answer::Forks(self.retention()?.forks(volume)?),
            Query::StoredStripes { volume, datafiles } => {
                Answer::Records(self.retention()?.stored_stripes(volume, &datafiles)?)
            }
            Query::Offsite { volume } => Answer::Offsite(service.offsite(volume)?),
            Query::Locations { volume } => Answer::Locations(service.locations(volume)?),
            Query::RequiredDisks(volume) => Answer::RequiredDisks(service.required_disks(volume)?),
            Query::LostRecords { volume, first } => {
                Answer::Records(service.lost_records(volume, first)?)
            }
            Query::OfferShard {
                volume,
                datafile,
                shard,
                backend,
            } => {
                service.offer_shard(volume, datafile, shard, backend)?;
                Answer::Done
            }
            Query::SetAsideTail { volume, state } => {
                Answer::Tail(self.retention()?.set_aside_tail(volume, state)?)
            }
            Query::RemovedVolumes => {
                let mut removed = service.removed_volumes(peer).await?;
                let volumes = &mut removed.volumes;
                volumes.retain(|removed| may_access_volume(peer, removed.volume.id));
                Answer::RemovedVolumes(removed)
            }
            Query::Records { volume, datafiles } => {
                Answer::Records(service.records(peer, volume, &datafiles).await?)
            }
            Query::ReleasedRecord { volume, datafile } => {
                let record = service.released_record(peer, volume, datafile).await?;
                Answer::Records(record.into_iter().collect())
            }
            Query::Tombstones {
                volume,
                datafile,
                backend,
                shard,
            } => Answer::Records(service.tombstones((volume, datafile), (backend, shard))?),
            Query::ListRecords {
                volume,
                stream,
                after,
                limit,
            } => match service.retention().filter(|_| resumes) {
                Some(retention) => {
                    let page = retention.list_page(peer, (volume, None), stream, after, limit);
                    page.await?.into()
                }
                None => {
                    let records = service.list_records(peer, volume, stream, after, limit);
                    Answer::Records(records.await?)
                }
            },
            Query::Retention(volume) => Answer::Retention(self.retention()?.retention_of(volume)?),
            Query::History { volume, after } => {
                Answer::History(self.retention()?.history(volume, after)?)
            }
            Query::StateRecords {
                volume,
                state,
                datafiles,
            } => Answer::Records(self.retention()?.state_records(volume, state, &datafiles)?),
            Query::ListStateRecords {
                volume,
                state,
                stream,
                after,
                limit,
            } => {
                let retention = self.retention()?;
                let page = retention.list_page(peer, (volume, Some(state)), stream, after, limit);
                page.await?.into()
            }
            Query::Audit { after, since_ms } => {
                Answer::Audit(self.retention()?.audit(after, since_ms)?)
            }
            Query::LeaseHolder(volume) => {
                Answer::LeaseHolder(self.retention()?.lease_holder(volume)?)
            }
            Query::HasRetention => Answer::HasRetention(self.retention()?.has_retention()?),
            Query::AccessRules { volume, names } => {
                Answer::AccessRules(service.access_rules(volume, &names)?)
            }
            Query::StorageLimits { volume } => {
                Answer::StorageLimits(service.storage_limits(volume)?)
            }
            Query::Homes => Answer::Homes(service.homes()?),
            Query::Backends => {
                let mut backends = service.backends(peer).await?;
                for backend in &mut backends {
                    if !may_see_password(peer, backend) {
                        backend.address.password = None;
                    }
                }
                Answer::Backends(backends)
            }
            Query::BackendFacts => Answer::BackendFacts(service.backend_facts(peer).await?),
            Query::Agents => Answer::Agents(service.agents(peer).await?),
            Query::BackendShards {
                backend,
                after,
                limit,
            } => {
                let shards = service.backend_shards(peer, backend, after, limit);
                Answer::BackendShards(shards.await?)
            }
            Query::Placement {
                volume,
                shard_bytes,
            } => Answer::Placement(service.placement(peer, volume, shard_bytes).await?),
            Query::Status => Answer::Status(Box::new(service.status(peer).await?)),
            Query::Members => Answer::Members(service.members(peer).await?),
            Query::Settings => Answer::Settings(service.settings(peer).await?),
            Query::Tokens => Answer::Tokens(service.tokens(peer).await?),
            Query::IssueClientCertificate { csr_pem, volume } => {
                let pem = service.issue_client_certificate(peer, &csr_pem, volume);
                let pem = pem.await?;
                if let Some((directory, name)) = named {
                    directory.issued(peer, name, volume, &pem).await;
                }
                Answer::Certificate(pem)
            }
            Query::IssueReadOnlyCertificate { csr_pem, volume } => {
                let pem = self
                    .directory()?
                    .issue_read_only(peer, name, volume, &csr_pem);
                Answer::Certificate(pem.await?)
            }
            Query::RenewCertificate(csr_pem) => Answer::Certificate(match named {
                Some((directory, name)) => directory.renew(peer, name, &csr_pem)?,
                None => service.renew_certificate(peer, &csr_pem).await?,
            }),
            Query::CertificateLife => {
                Answer::CertificateLife(service.certificate_life_ms(peer).await?)
            }
            Query::Scrub { backend } => {
                service.scrub(peer, backend).await?;
                Answer::Done
            }
            Query::RemoveMember(member) => {
                service.remove_member(peer, member).await?;
                if let Some(retention) = service.retention() {
                    let subject = format!("metad {member}");
                    let event = AuditEvent::new(name, AuditAction::Removal, subject, "removed");
                    retention.record(event).await;
                }
                Answer::Done
            }
            Query::TransferLeader(to) => {
                service.transfer_leader(peer, to).await?;
                Answer::Done
            }
        };
        Ok(answer)
    }
}
