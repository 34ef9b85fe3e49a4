//! Replaces a node whose log, vote or state is damaged by a new member in the same data directory.
//!
//! ```text
//! damage found at open -> mark "renewing" (durable) -> peers: remove the old id, grant a new one
//!     -> damaged files set aside -> start empty
//! ```
//!
//! The damaged data may include votes and entries that the node had acknowledged. Under its old id it could help to
//! elect a second leader or to commit conflicting entries. So it never opens that data again (the mark survives a
//! crash). It asks the cluster, which must have a majority without it, to remove the old id, joins under a new one and
//! copies everything from its peers. If a majority is damaged, nobody can grant that: the nodes wait, log the reason
//! and answer no requests.
//!
//! A node that has lost to a takeover returns in the same way, if `readmission` allows it. Before that, it tells the
//! winner its choices (`merge`). Its mark and its state stay until the winner has answered, so a crash only repeats it.

use super::own_admin::OwnAdmin;
use super::{readmission, takeovers};
use crate::disaster_recovery::{apply_whole_log, member_row};
use crate::environment::{Environment, run_blocking};
use crate::node::NodeError;
use crate::node::datadir::{DataDir, NodeFile};
use crate::node::startup::open_given_up;
use crate::state::kv::KvError;
use crate::state_machine::StateMachineError;
use qsfs_proto::api::{MetadError, Mutation, Role, Secret};
use qsfs_proto::backoff::Backoff;
use qsfs_proto::ca::CertificateAuthority;
use qsfs_proto::client::{MetadClient, Timing};
use qsfs_proto::identity::Identity;
use qsfs_proto::internal::{JoinSettings, given_first, join_with};
use qsfs_proto::join::Joiner;
use qsfs_proto::token::JoinToken;
use qsfs_zstor::id::{ClusterId, MetadId};
use qsfs_zstor::random::os_rng;
use std::path::Path;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Pauses between the attempts to rejoin.
const RETRY_PAUSES: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(4));

/// Timeout of each request of an attempt.
const REQUEST: Duration = Duration::from_secs(12);

/// Lifetime of the join token that the node creates for itself.
const TOKEN_TTL_MS: u64 = 10 * 60_000;

/// The mark of a node that was entitled to join again, and may have removed its own id since.
const REJOINING: &str = "joining again under a new id";

const NOT_MERGED: &str = "the cluster that took over does not get the fences and settings of this node; check them \
    with `qsfs client list` and `qsfs volume info`";

/// Whether the error means that durable data is damaged, so that the node can only be restored from its peers.
pub fn is_damage(error: &NodeError) -> bool {
    match error {
        NodeError::Log(error) => error.is_damage(),
        NodeError::Machine(error) => error.is_damage(),
        _ => false,
    }
}

/// Waits until the cluster has accepted this node under a new id, and returns its new identity. The data directory is
/// then that of a node that has just joined.
pub(crate) async fn rejoin(
    dir: &DataDir,
    node: &NodeFile,
    authority: &CertificateAuthority,
    given: &[String],
    shutdown: &CancellationToken,
) -> Result<(NodeFile, Identity), NodeError> {
    let peers = given_first(given, &dir.peers()?);
    if peers.is_empty() {
        return Err(NodeError::Alone {
            path: dir.path().to_owned(),
        });
    }
    tracing::error!(
        metad = %node.id, name = %node.name, ?peers,
        "this metad does not vote or answer requests until its peers accept it under a new id"
    );
    let own = OwnAdmin::new(node, authority);
    let returning = ReturningNode::open(dir, own, peers, (Environment::real(), dir.path())).await?;
    let mut pauses = RETRY_PAUSES;
    loop {
        let tried = tokio::select! {
            tried = returning.try_rejoin(given) => tried,
            () = shutdown.cancelled() => return Err(NodeError::Stopped),
        };
        match tried {
            Ok((id, identity)) => {
                let renewed = NodeFile { id, ..node.clone() };
                dir.replace(node, &renewed, &identity)?;
                tracing::warn!(
                    metad = %id, name = %node.name, old_metad = %node.id,
                    "accepted under a new id; copying everything from the peers"
                );
                return Ok((renewed, identity));
            }
            Err(refusal @ NodeError::StaysOut(_)) => return Err(refusal),
            Err(error) => {
                tracing::error!(metad = %node.id, %error, "the peers have not accepted this metad yet; retrying");
            }
        }
        tokio::select! {
            () = tokio::time::sleep(pauses.next_pause()) => {}
            () = shutdown.cancelled() => return Err(NodeError::Stopped),
        }
    }
}

/// A node that has given up its log and state.
pub(crate) struct ReturningNode<'a> {
    dir: &'a DataDir,
    own: OwnAdmin<'a>,
    peers: Vec<String>,
    has_lost: bool,
    /// The request that tells the winner the choices of a node that has lost.
    choices: Option<Mutation>,
}

impl<'a> ReturningNode<'a> {
    /// `path` has the log and the state.
    pub(crate) async fn open(
        dir: &'a DataDir,
        own: OwnAdmin<'a>,
        peers: Vec<String>,
        (environment, path): (Environment, &Path),
    ) -> Result<Self, NodeError> {
        let has_lost = takeovers::has_stood_down(dir.path());
        let mut choices = None;
        if has_lost {
            let work = environment.work.clone();
            let path = path.to_owned();
            let cluster = own.node.cluster;
            let read =
                run_blocking(&work, move || read_choices(&environment, &path, cluster)).await;
            match read.map_err(|error| NodeError::Raft(error.to_string()))? {
                Err(error) if is_damage(&error) => tracing::error!(%error, "{NOT_MERGED}"),
                read => choices = Some(read?),
            }
        }
        Ok(Self {
            dir,
            own,
            peers,
            has_lost,
            choices,
        })
    }

    async fn try_rejoin(&self, given: &[String]) -> Result<(MetadId, Identity), NodeError> {
        let token = self.get_token().await?;
        let node = self.own.node;
        let joiner = Joiner {
            role: Role::Metad,
            name: node.name.to_string(),
            location: node.location.to_string(),
            address: node.advertise.clone(),
        };
        let settings = JoinSettings {
            given_addresses: given.to_vec(),
            keys_file: None,
        };
        let (identity, grant) = join_with(&token, joiner, &settings).await?;
        let incomplete =
            || MetadError::Invalid("the cluster did not grant what a metad needs".into());
        Ok((grant.metad_id.ok_or_else(incomplete)?, identity))
    }

    /// Does all that comes before the join. Fails with [`NodeError::StaysOut`] if the node must not join.
    pub(crate) async fn get_token(&self) -> Result<JoinToken, NodeError> {
        let node = self.own.node;
        let peers = match self.has_lost {
            true => takeovers::winners(self.own, &self.peers).await,
            false => self.peers.clone(),
        };
        let timing = Timing {
            read: REQUEST,
            mutation: REQUEST,
            ..Timing::default()
        };
        let client = self.own.client(peers.clone(), timing)?;
        let members = client.members().await?;
        if self.has_lost && members.iter().any(|member| member.id == node.id) {
            return Err(
                MetadError::Unreachable("only the cluster that has lost answers".into()).into(),
            );
        }
        self.tell_choices(&client).await?;
        let main = client.homes().await?.main;
        let row = member_row(node, node.id);
        let has_begun = self.dir.is_renewing_for(REJOINING);
        let replaced = readmission::check(&row, has_begun, &members, main.as_ref())
            .map_err(|refusal| NodeError::StaysOut(refusal.message(&row)))?;
        self.dir.begin_renewal(REJOINING)?;
        for id in replaced {
            client.remove_member(id).await?;
        }
        let token = own_token(self.own.authority, &peers)?;
        let create = Mutation::CreateToken {
            hash: token.secret_hash(),
            role: Role::Metad,
            ttl_ms: TOKEN_TTL_MS,
        };
        match client.mutate(create).await {
            Ok(_) => Ok(token),
            // Only the leader knows of a removal from before the takeover.
            Err(MetadError::Denied(text)) if text.contains(readmission::REFUSED) => {
                Err(NodeError::StaysOut(text))
            }
            Err(error) => Err(error.into()),
        }
    }

    async fn tell_choices(&self, winner: &MetadClient) -> Result<(), MetadError> {
        let Some(choices) = self.choices.clone() else {
            return Ok(());
        };
        match winner.mutate(choices).await {
            // The winner is of an older version. To wait for its upgrade would leave it without a second home.
            Err(error @ MetadError::Invalid(_)) => {
                tracing::error!(%error, "{NOT_MERGED}");
                Ok(())
            }
            told => told.map(drop),
        }
    }
}

fn read_choices(
    environment: &Environment,
    path: &Path,
    cluster: ClusterId,
) -> Result<Mutation, NodeError> {
    let (log, machine) = open_given_up(environment, path, cluster)?;
    apply_whole_log(&log, &machine)?;
    let (term, index) = machine
        .raft_row()
        .applied
        .map_or((0, 0), |id| (id.leader_id.term, id.index));
    let (start_s, choices) = machine
        .read(|state| Ok::<_, KvError>((state.restarted_at_s()?, state.choices()?)))
        .map_err(StateMachineError::from)?;
    let encode =
        |choice| Secret(serde_json::to_string(choice).expect("plain fields always encode"));
    Ok(Mutation::MergeChoices {
        start_s,
        term,
        index,
        choices: choices.iter().map(encode).collect(),
    })
}

fn own_token(authority: &CertificateAuthority, peers: &[String]) -> Result<JoinToken, NodeError> {
    let cluster = authority.cluster();
    let fingerprint = authority.fingerprint();
    let mut rng = os_rng();
    Ok(JoinToken::new(
        Role::Metad,
        cluster,
        fingerprint,
        peers.to_vec(),
        &mut rng,
    )?)
}
