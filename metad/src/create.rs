//! Creates the first metad of a cluster or one that joins, and runs it.

use crate::disaster_recovery::authority::AuthorityReplacement;
use crate::environment::{SystemClock, WallClock};
use crate::node::datadir::{DataDir, NodeFile};
use crate::node::{self, NodeError};
use crate::options::{
    BOOTSTRAP_TOKEN_TTL_MS, BootstrapOptions, Bootstrapped, JoinOptions, Joined, ServeOptions,
};
use crate::state::command::{Command, Entry, Genesis, MemberRow};
use crate::state::settings;
use crate::state_machine::StateMachineError;
use openraft::BasicNode;
use qsfs_proto::api::{MetadError, Mutation, Role};
use qsfs_proto::ca::{CertificateAuthority, LEAF_VALIDITY};
use qsfs_proto::clock;
use qsfs_proto::context::Context;
use qsfs_proto::internal::JoinSettings;
use qsfs_proto::internal::Signatures;
use qsfs_proto::join::Joiner;
use qsfs_proto::token::JoinToken;
use qsfs_zstor::id::{ClusterId, MetadId, NodeName};
use qsfs_zstor::random::os_rng;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// Number of join tokens that a bootstrap creates for metads, enough for a cluster of three.
pub const METAD_TOKENS: usize = 2;
/// Name in the admin certificate that a bootstrap issues.
const ADMIN_NAME: &str = "admin";
/// Longest wait until the only node is elected.
const FIRST_LEADER_DEADLINE: Duration = Duration::from_secs(30);

/// Creates a cluster and its first metad: certificate authority, identity, and the first log entries. Run it with
/// [`serve`].
pub async fn bootstrap(options: BootstrapOptions) -> Result<Bootstrapped, NodeError> {
    bootstrap_with(options, Signatures::default(), METAD_TOKENS).await
}

/// Works like [`bootstrap`], with these signatures and this many tokens for further metadata nodes.
pub async fn bootstrap_with(
    options: BootstrapOptions,
    signatures: Signatures,
    metad_tokens: usize,
) -> Result<Bootstrapped, NodeError> {
    let cluster = ClusterId::random(&mut os_rng());
    bootstrap_cluster(cluster, options, signatures, metad_tokens).await
}

/// Starts a cluster again of which only the id is left. Like a restore that replaces the authority, this tells former
/// kits and mounts that the cluster has another authority, and may lack what they have pushed.
pub async fn bootstrap_again(
    cluster: ClusterId,
    options: BootstrapOptions,
    signatures: Signatures,
) -> Result<(), NodeError> {
    // The node gets its directory only when both steps are done, so an interrupted attempt begins anew.
    let data = options.data.clone();
    let unfinished = data.with_added_extension("new");
    drop(std::fs::remove_dir_all(&unfinished));
    let options = BootstrapOptions {
        data: unfinished.clone(),
        ..options
    };
    bootstrap_cluster(cluster, options, signatures, 0).await?;
    let replacement = AuthorityReplacement::prepare(&unfinished)?;
    replacement.apply_with_tokens(signatures, 0).await?;
    std::fs::rename(&unfinished, &data).map_err(StateMachineError::io("create", &data))?;
    crate::backup::sync_parent(&data)
}

async fn bootstrap_cluster(
    cluster: ClusterId,
    options: BootstrapOptions,
    signatures: Signatures,
    metad_tokens: usize,
) -> Result<Bootstrapped, NodeError> {
    settings::check(&options.settings)?;
    let life = options.certificate_life.unwrap_or(LEAF_VALIDITY);
    settings::check_certificate_life(life)?;
    let advertise = advertised_address(&options.listen, options.advertise.as_deref())?;
    let dir = DataDir::lock_new(&options.data)?;
    let authority = CertificateAuthority::create_with(cluster, signatures, None)?;
    let id = MetadId(1);
    let identity = authority.issue_for(Role::Metad, &id.to_string(), life)?;
    let admin = authority.issue_for(Role::Admin, ADMIN_NAME, life)?;
    let roles = std::iter::repeat_n(Role::Metad, metad_tokens)
        .chain(std::iter::repeat_n(Role::Agent, options.agent_tokens));
    let mut tokens = Vec::new();
    for role in roles {
        let endpoints = vec![advertise.clone()];
        let fingerprint = authority.fingerprint();
        tokens.push(JoinToken::new(
            role,
            cluster,
            fingerprint,
            endpoints,
            &mut os_rng(),
        )?);
    }
    let node = NodeFile::new(
        cluster,
        id,
        (options.name.clone(), options.location.clone()),
        (options.listen.clone(), advertise.clone()),
    );
    let genesis = Genesis {
        cluster,
        ca_pem: authority.ca_pem().to_owned(),
        settings: options.settings,
        member: MemberRow {
            id,
            name: options.name,
            location: options.location.clone(),
            address: advertise.clone(),
            removed: false,
        },
        tokens: tokens
            .iter()
            .map(|token| (token.secret_hash(), token.role(), BOOTSTRAP_TOKEN_TTL_MS))
            .collect(),
    };
    let core = node::start(&dir, &node, &identity).await?;
    let mut begun = initialize_cluster(&core.raft, genesis, SystemClock.now_ms()).await;
    let life_ms = options.certificate_life.map(clock::millis);
    let grace_ms = options.volume_grace.map(clock::millis);
    let settings = [
        life_ms.map(|life_ms| Mutation::SetCertificateLife { life_ms }),
        grace_ms.map(|grace_ms| Mutation::SetVolumeGrace { grace_ms }),
    ];
    for setting in settings.into_iter().flatten() {
        if begun.is_ok() {
            let set = Command::Mutation(setting);
            begun = write_entry(&core.raft, SystemClock.now_ms(), set).await;
        }
    }
    let stopped = core.raft.shutdown().await;
    stopped.map_err(|error| NodeError::Raft(error.to_string()))?;
    begun?;
    core.machine.flush()?;
    dir.initialise(&node, &identity, authority.key_pem())?;
    let warning = format!(
        "all metads are at {} so far: join one at each of two other locations, otherwise the loss of {} stops the \
         cluster",
        options.location, options.location
    );
    Ok(Bootstrapped {
        context: Context::new(vec![advertise], admin, None),
        tokens,
        warnings: vec![warning],
    })
}

/// Starts Raft with a single voter and writes the first entry of the cluster.
pub(crate) async fn initialize_cluster(
    raft: &crate::raft::Raft,
    genesis: Genesis,
    now_ms: u64,
) -> Result<(), NodeError> {
    let failed = |error: String| NodeError::Raft(error);
    let first = genesis.member.id.0;
    let address = genesis.member.address.clone();
    let members = BTreeMap::from([(first, BasicNode::new(address))]);
    raft.initialize(members)
        .await
        .map_err(|error| failed(error.to_string()))?;
    raft.wait(Some(FIRST_LEADER_DEADLINE))
        .current_leader(first, "the only metad leads")
        .await
        .map_err(|error| failed(error.to_string()))?;
    write_entry(raft, now_ms, Command::Initialize(genesis)).await
}

async fn write_entry(
    raft: &crate::raft::Raft,
    now_ms: u64,
    command: Command,
) -> Result<(), NodeError> {
    let failed = |error: String| NodeError::Raft(error);
    let written = raft
        .client_write(Entry::internal(now_ms, command).into())
        .await
        .map_err(|error| failed(error.to_string()))?;
    match written.data.0 {
        Some(Ok(_)) => Ok(()),
        Some(Err(refusal)) => Err(refusal.into()),
        None => Err(failed("the first command was not applied".into())),
    }
}

/// Creates a metad that joins an existing cluster. Run it with [`serve`]; the leader makes it a voter once it has
/// caught up.
pub async fn join(options: JoinOptions) -> Result<Joined, NodeError> {
    join_with(options, &JoinSettings::default()).await
}

/// [`join`] with further settings.
pub async fn join_with(options: JoinOptions, settings: &JoinSettings) -> Result<Joined, NodeError> {
    let token: JoinToken = options.token.parse()?;
    if token.role() != Role::Metad {
        let text = format!("it is for the role {}, not metad", token.role());
        return Err(MetadError::Token(text).into());
    }
    let advertise = advertised_address(&options.listen, options.advertise.as_deref())?;
    let dir = DataDir::lock_new(&options.data)?;
    let joiner = Joiner {
        role: Role::Metad,
        name: options.name.to_string(),
        location: options.location.to_string(),
        address: advertise.clone(),
    };
    let joined = qsfs_proto::internal::join_with(&token, joiner, settings).await;
    let (identity, grant) = joined.map_err(|error| with_advice(error, &options.name))?;
    let incomplete = || MetadError::Invalid("the cluster did not grant what a metad needs".into());
    let id = grant.metad_id.ok_or_else(incomplete)?;
    let ca_key = grant.ca_key_pem.ok_or_else(incomplete)?;
    let node = NodeFile::new(
        grant.cluster,
        id,
        (options.name, options.location),
        (options.listen, advertise),
    );
    dir.begin_empty()?;
    dir.initialise(&node, &identity, &ca_key)?;
    Ok(Joined { id })
}

/// Adds advice for the operator to an error which says that a name or address is taken.
fn with_advice(error: MetadError, own_name: &NodeName) -> MetadError {
    let MetadError::Exists(what) = error else {
        return error;
    };
    // The state refuses with "a metad at ADDRESS (NAME)" or "a metad named NAME (at ADDRESS)".
    let other = what.strip_prefix("a metad at ").and_then(|rest| {
        let (_, name) = rest.split_once(" (")?;
        name.strip_suffix(')')
    });
    let name = other.unwrap_or(own_name.as_str());
    MetadError::Exists(format!(
        "{what}; if that metad is gone for good, as after this machine was installed anew, run `qsfs metad remove \
         {name} --apply --local-admin` as root on another metadata node, and repeat this command with the same token; \
         otherwise choose another name and address with --name and --listen"
    ))
}

/// Locks the directory of a node. Refuses a node with an unfinished recovery, which must not run.
fn lock(data: &Path) -> Result<DataDir, NodeError> {
    let dir = DataDir::lock_node(data)?;
    crate::disaster_recovery::authority::check_finished(&dir)?;
    if dir.is_recovering() {
        let data = data.display();
        return Err(NodeError::Option(format!(
            "the recovery of the metad in {data} was interrupted: finish it with `qsfs metad recover --data {data} \
             --apply`"
        )));
    }
    Ok(dir)
}

/// Runs the metad of a data directory until `shutdown`.
///
/// # Errors
/// After [`NodeError::Full`] (there is space again, unless `shutdown` was cancelled) and [`NodeError::Rotten`], the
/// caller should start the node again in a new process: the next start repairs it.
pub async fn serve(options: ServeOptions, shutdown: CancellationToken) -> Result<(), NodeError> {
    serve_with(options, None, &[], shutdown).await
}

/// Works like [`serve`], on a listener that is already open.
pub async fn serve_on(
    options: ServeOptions,
    listener: TcpListener,
    shutdown: CancellationToken,
) -> Result<(), NodeError> {
    serve_with(options, Some(listener), &[], shutdown).await
}

/// Works like [`serve`] or [`serve_on`]. A node that must join again tries the `given` addresses before its peers.
pub async fn serve_with(
    options: ServeOptions,
    listener: Option<TcpListener>,
    given: &[String],
    shutdown: CancellationToken,
) -> Result<(), NodeError> {
    node::run(lock(&options.data)?, listener, given, shutdown).await
}

/// The address that others connect to. Refuses an address that cannot be dialled.
pub(crate) fn advertised_address(
    listen: &str,
    advertise: Option<&str>,
) -> Result<String, NodeError> {
    let address = advertise.unwrap_or(listen);
    let split = address.rsplit_once(':');
    let port = split.and_then(|(_, port)| port.parse::<u16>().ok());
    match (split, port) {
        (Some((host, _)), Some(port)) if port != 0 => {
            if ["0.0.0.0", "[::]", ""].contains(&host) {
                return Err(NodeError::Option(format!(
                    "others cannot connect to {address}: set the address of this metad with --advertise host:port"
                )));
            }
            Ok(address.to_owned())
        }
        _ => Err(NodeError::Option(format!(
            "{address:?} is not host:port with a fixed port, such as 10.0.0.1:7400"
        ))),
    }
}
