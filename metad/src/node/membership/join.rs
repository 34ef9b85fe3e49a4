//! Joining a cluster: turns a join token and a certificate signing request into a certificate.
//!
//! Everything that can be refused without consuming the token is checked first. The token is consumed through the log
//! and bound to the whole request (key, name, location, address): the same process may repeat the request if the answer
//! was lost, and nobody else can use the token.

use super::names;
use crate::node::service::Service;
use crate::state::command::{Admission, Command, Reply};
use qsfs_proto::api::{AuditAction, AuditEvent, JoinGrant, JoinRequest, MetadError, Role, Secret};
use qsfs_proto::identity::{client_name_of_pem, node_label, volume_subject};
use qsfs_proto::server::CallError;
use qsfs_proto::token::secret_hash;
use qsfs_zstor::id::{IdError, LocationName, MetadId, NodeName};

/// Maximum length of an address in bytes.
const ADDRESS_BYTES_MAX: usize = 255;

fn invalid(error: impl std::fmt::Display) -> CallError {
    MetadError::Invalid(error.to_string()).into()
}

fn place(request: &JoinRequest) -> Result<(NodeName, LocationName), CallError> {
    let name = request.name.parse().map_err(|e: IdError| invalid(e))?;
    let location = request.location.parse().map_err(|e: IdError| invalid(e))?;
    Ok((name, location))
}

/// Handles a join request on the leader.
pub(crate) async fn join(service: &Service, request: JoinRequest) -> Result<JoinGrant, CallError> {
    let hash = secret_hash(&request.secret);
    let csr = binding(&request);
    let life = service.certificate_life()?;
    let sign = |subject: &str| {
        service
            .authority()
            .sign(&request.csr_pem, request.role, subject, life)
            .map_err(invalid)
    };
    let (cert_pem, metad_id) = match request.role {
        Role::Metad => {
            let (name, location) = place(&request)?;
            check_address(&request.address)?;
            // Check that the request can be signed before the token is consumed. The id is not known yet.
            sign("0")?;
            let admission = Admission {
                hash,
                csr,
                name,
                location,
                address: request.address.clone(),
            };
            if service.read(|state| state.was_admitted_and_removed(&admission))? {
                let text = "it was used already, by a metad that was removed; a token is valid for one process";
                return Err(MetadError::Token(text.into()).into());
            }
            check_has_no_log(service, &admission.name)?;
            let id = admit(service, &request, admission).await?;
            (sign(&id.to_string())?, Some(id))
        }
        Role::Agent => {
            let (name, location) = place(&request)?;
            if !request.address.is_empty() {
                check_vacant(service, &location, &name)?;
            }
            let subject = format!("{location}/{name}");
            let certificate = sign(&subject)?;
            let name = client_name_of_pem(&certificate).unwrap_or_default();
            consume(service, &request, &name, &format!("as agent {subject}")).await?;
            service
                .record_new_client((Role::Agent, &subject), &name)
                .await;
            (certificate, None)
        }
        Role::Client => {
            let scope = service.read(|state| state.token_scope(&hash))?;
            let subject = scope.map_or("*".to_owned(), |scope| {
                volume_subject(scope.volume, scope.read_only)
            });
            let who = (Role::Client, subject.as_str());
            let name = names::of_client(&request.name, &csr);
            let certificate = service
                .authority()
                .sign_named(&request.csr_pem, who, Some(&name), life)
                .map_err(invalid)?;
            let volume = scope.map(|scope| scope.volume);
            let rights =
                service.describe_rights(volume, scope.is_some_and(|scope| scope.read_only));
            consume(
                service,
                &request,
                &name,
                &format!("as a client that {rights}"),
            )
            .await?;
            service.record_new_client(who, &name).await;
            (certificate, None)
        }
        Role::Admin => return Err(MetadError::Denied("nobody joins as admin".into()).into()),
    };
    let members = service.read(|state| state.members())?;
    let mut endpoints: Vec<_> = members.into_iter().map(|member| member.address).collect();
    endpoints.retain(|endpoint| *endpoint != request.address);
    Ok(JoinGrant {
        cluster: service.authority().cluster(),
        cert_pem,
        ca_pem: service.authority().ca_pem().to_owned(),
        endpoints,
        metad_id,
        ca_key_pem: metad_id.map(|_| Secret(service.authority().key_pem().0.clone())),
    })
}

/// Hash of everything that determines the certificate. A consumed token is valid for this hash only.
fn binding(request: &JoinRequest) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    // The token of a metadata node serves any role, but only one.
    hasher.update(request.role.to_string().as_bytes());
    for part in [
        &request.csr_pem,
        &request.name,
        &request.location,
        &request.address,
    ] {
        hasher.update(&(part.len() as u64).to_le_bytes());
        hasher.update(part.as_bytes());
    }
    *hasher.finalize().as_bytes()
}

pub(crate) fn check_address(address: &str) -> Result<(), CallError> {
    let port = address
        .rsplit_once(':')
        .map(|(_, port)| port.parse::<u16>());
    match port {
        Some(Ok(port)) if port != 0 && address.len() <= ADDRESS_BYTES_MAX => Ok(()),
        _ => Err(invalid(format!(
            "address {address:?} is not host:port with a fixed port"
        ))),
    }
}

/// Refuses an agent whose name is in use. Two machines with one name (clones of an image) would count as one agent and
/// take the session from each other. An agent that is not connected may return on another machine; an agent that renews
/// its certificate sends no address.
fn check_vacant(
    service: &Service,
    location: &LocationName,
    node: &NodeName,
) -> Result<(), CallError> {
    let agents = service.read(|state| state.agents())?;
    let namesake = agents
        .iter()
        .find(|agent| agent.location == *location && agent.node == *node);
    if namesake.is_some_and(|agent| service.has_session(agent.id)) {
        let text = format!(
            "agent {location}/{node}, which is running: give this one another name (--name), or stop the other one \
             first"
        );
        return Err(MetadError::Exists(text).into());
    }
    Ok(())
}

/// A node whose change of the authority was interrupted may ask for its former id again, but only until it has got a
/// part of the log. A node with an empty log must not take its place then.
fn check_has_no_log(service: &Service, name: &NodeName) -> Result<(), CallError> {
    let Some(MetadId(id)) = service.read(|state| state.former_members())?.remove(name) else {
        return Ok(());
    };
    let metrics = service.consensus().raft().metrics().borrow().clone();
    let matched = metrics.replication.and_then(|progress| *progress.get(&id)?);
    if matched.is_some()
        || metrics
            .membership_config
            .voter_ids()
            .any(|voter| voter == id)
    {
        return Err(MetadError::Exists(format!("a metad named {name}")).into());
    }
    Ok(())
}

async fn admit(
    service: &Service,
    request: &JoinRequest,
    admission: Admission,
) -> Result<MetadId, CallError> {
    // The name under which the node is listed contains its id, which is not known yet.
    let actor = node_label(Role::Metad, &admission.name);
    let how = format!(
        "as metadata node {} at {}",
        admission.name, admission.address
    );
    match propose(
        service,
        request,
        (&actor, &how),
        Command::AdmitMetad(admission),
    )
    .await?
    {
        Reply::Admitted(id) => Ok(id),
        other => Err(MetadError::Unknown(format!("admission was answered {other:?}")).into()),
    }
}

async fn consume(
    service: &Service,
    request: &JoinRequest,
    name: &str,
    how: &str,
) -> Result<(), CallError> {
    let hash = secret_hash(&request.secret);
    // `qsfs join` decides what a machine becomes. A metadata node could issue itself any certificate, so its token is
    // good for the other roles too.
    let role = match service.read(|state| state.token_role(&hash))? {
        Some(Role::Metad) => Role::Metad,
        _ => request.role,
    };
    let csr = binding(request);
    let command = Command::ConsumeToken { hash, role, csr };
    propose(service, request, (name, how), command).await?;
    Ok(())
}

/// Proposes the command that uses up the token, together with the event for the audit log. A repeated request adds no
/// second event.
async fn propose(
    service: &Service,
    request: &JoinRequest,
    (name, how): (&str, &str),
    mut command: Command,
) -> Result<Reply, CallError> {
    let consensus = service.consensus();
    let hash = secret_hash(&request.secret);
    if !service.read(|state| state.is_token_used_by(&hash, &binding(request)))? {
        let token = format!("token {}", &blake3::Hash::from(hash).to_hex()[..8]);
        let event = AuditEvent::new(name, AuditAction::Join, token, format!("joined {how}"));
        let audited = Command::Audited(Box::new(event), Box::new(command.clone()));
        consensus.wait_for_level(&audited).await;
        if consensus.can_propose(&audited).await {
            command = audited;
        }
    }
    consensus.propose_internal(command).await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tokens were bound to the key alone. The same signing request under other names got the certificates of other
    /// agents, and any number of metads.
    #[test]
    fn a_used_token_is_good_for_nothing_but_the_same_request() {
        let request = JoinRequest {
            secret: Secret("s".into()),
            role: Role::Agent,
            csr_pem: "csr".into(),
            name: "n1".into(),
            location: "loc1".into(),
            address: String::new(),
        };
        let others = [
            JoinRequest {
                role: Role::Client,
                ..request.clone()
            },
            JoinRequest {
                name: "n2".into(),
                ..request.clone()
            },
            JoinRequest {
                location: "loc2".into(),
                ..request.clone()
            },
            JoinRequest {
                address: "a:1".into(),
                ..request.clone()
            },
            JoinRequest {
                csr_pem: "other".into(),
                ..request.clone()
            },
            JoinRequest {
                name: "n1l".into(),
                location: "oc1".into(),
                ..request.clone()
            },
        ];
        assert_eq!(binding(&request), binding(&request.clone()));
        for other in others {
            assert_ne!(binding(&request), binding(&other));
        }
    }
}
