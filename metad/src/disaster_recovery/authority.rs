//! Replaces the certificate authority on one stopped node, and lets the other nodes follow.
//!
//! The replacement is a recovery from that node under a new authority. It asks no other machine, so the holder of the
//! former key has no say in it. A node that follows gives up its log and state, which that holder may have changed.
//!
//! Both steps mark the directory first. A marked node does not start, and repeating the step finishes it.

use super::{METAD_TOKENS, Survivor, start_cluster};
use crate::backup;
use crate::node::NodeError;
use crate::node::datadir::{DataDir, FOLLOWING, NodeFile};
use crate::state::kv::KvError;
use crate::state_machine::{StateMachine, StateMachineError};
use qsfs_metad_state::internal::NewAuthority;
use qsfs_proto::api::{AuditAction, AuditEvent, MetadError, Role};
use qsfs_proto::ca::CertificateAuthority;
use qsfs_proto::identity::{Identity, local_admin_name};
use qsfs_proto::internal::{AuthorityFacts, Signatures};
use qsfs_proto::internal::{JoinSettings, join_with};
use qsfs_proto::join::Joiner;
use qsfs_proto::token::JoinToken;
use std::iter::repeat_n;
use std::path::Path;
use std::time::Duration;

/// Like [`FOLLOWING`], this mark of a directory is the command that finishes what was begun.
const REPLACING: &str = "qsfs certificate replace-authority";

/// Refuses a directory in which a change of the authority was interrupted.
pub(crate) fn check_finished(dir: &DataDir) -> Result<(), NodeError> {
    check_not_marked(dir, REPLACING).and_then(|()| check_not_marked(dir, FOLLOWING))
}

fn check_not_marked(dir: &DataDir, command: &str) -> Result<(), NodeError> {
    if !dir.is_renewing_for(command) {
        return Ok(());
    }
    let data = dir.path().display();
    Err(NodeError::Option(format!(
        "`{command}` was interrupted in {data}; repeat that command"
    )))
}

/// Marks the directory, and keeps the former key for the backups that were made with it.
fn begin(dir: &DataDir, command: &str) -> Result<(), NodeError> {
    if check_finished(dir).is_ok()
        && let Ok((_, _, former)) = dir.load()
    {
        backup::keep_former_key(dir.path(), &former)?;
    }
    dir.begin_renewal(command)
}

/// A stopped node on which the authority can be replaced.
pub struct AuthorityReplacement {
    dir: DataDir,
    node: NodeFile,
    survivor: Survivor,
    /// The authority that is replaced.
    pub former: AuthorityFacts,
}

impl AuthorityReplacement {
    /// Locks and reads the node.
    pub fn prepare(data: &Path) -> Result<Self, NodeError> {
        let dir = DataDir::lock_node(data)?;
        check_not_marked(&dir, FOLLOWING)?;
        let node = dir.node()?;
        let is_interrupted = dir.is_recovering() || dir.is_renewing_for(REPLACING);
        Ok(Self {
            former: Identity::load(&dir.identity())?.authority(),
            survivor: Survivor::open(&dir, &node, is_interrupted)?,
            dir,
            node,
        })
    }

    /// Returns the index and the time of the last entry that the node has, and whether it has lost later ones.
    pub fn last_entry(&self) -> (u64, u64, bool) {
        let Survivor { state, short, .. } = &self.survivor;
        (state.applied, state.time_ms, short.is_some())
    }

    /// Makes the new authority, and returns it with a token for each other node and each agent.
    pub async fn apply(
        self,
        signatures: Signatures,
    ) -> Result<(AuthorityFacts, Vec<JoinToken>), NodeError> {
        self.apply_with_tokens(signatures, METAD_TOKENS).await
    }

    /// Works like [`Self::apply`], with at least this many tokens for metadata nodes.
    pub(crate) async fn apply_with_tokens(
        self,
        signatures: Signatures,
        metad_tokens: usize,
    ) -> Result<(AuthorityFacts, Vec<JoinToken>), NodeError> {
        let Self {
            dir,
            node,
            survivor,
            former,
        } = self;
        let authority = CertificateAuthority::create_with(node.cluster, signatures, Some(&former))?;
        let facts = authority.facts();
        let saved = dir.recovered();
        if survivor.memory.is_some() {
            // This file can only be left from a recovery that was finished.
            drop(std::fs::remove_file(&saved));
        }
        begin(&dir, REPLACING)?;
        survivor.save(&saved)?;
        dir.set_aside(&node)?;
        let actor = local_admin_name(node.name.as_str());
        let text = format!("replaced the {former} by the {facts}");
        let new = NewAuthority {
            ca_pem: authority.ca_pem().to_owned(),
            label_salt: blake3::Hash::from(facts.fingerprint).to_string(),
            member: super::member_row(&node, node.id),
            event: AuditEvent::new(&actor, AuditAction::Credential, "cluster", text),
        };
        let read = StateMachine::with_new_authority(dir.path(), &saved, new)?.read(|state| {
            let metads = repeat_n(Role::Metad, state.former_members()?.len().max(metad_tokens));
            let roles: Vec<_> = metads
                .chain(repeat_n(Role::Agent, state.agents()?.len()))
                .collect();
            Ok::<_, KvError>((roles, Duration::from_millis(state.certificate_life_ms()?)))
        });
        let (roles, life) = read.map_err(StateMachineError::from)?;
        let identity = authority.issue_for(Role::Metad, &node.id.to_string(), life)?;
        let tokens = start_cluster(&dir, &node, &identity, &authority, &roles).await?;
        dir.save_authority_key(authority.key_pem())?;
        dir.become_node(&node, &identity)?;
        std::fs::remove_file(&saved).map_err(StateMachineError::io("remove", &saved))?;
        Ok((facts, tokens))
    }
}

/// Makes a stopped node a member of the cluster of the token, under its former id. Does nothing if the node has
/// followed already.
pub async fn follow_authority(
    data: &Path,
    token: &JoinToken,
    settings: &JoinSettings,
) -> Result<(), NodeError> {
    let present = Identity::load(&DataDir::identity_of(data))?.authority();
    let is_current = present.fingerprint == token.ca_hash();
    let dir = match DataDir::lock_node(data) {
        Err(NodeError::InUse { .. }) if is_current => return Ok(()),
        Ok(dir) if is_current && !dir.is_renewing_for(FOLLOWING) => return Ok(()),
        locked => locked?,
    };
    let node = dir.node()?;
    let joiner = Joiner {
        role: Role::Metad,
        name: node.name.to_string(),
        location: node.location.to_string(),
        address: node.advertise.clone(),
    };
    let (identity, grant) = join_with(token, joiner, settings).await?;
    identity.authority().check_not_replaced_by(&present)?;
    let Some((id, key)) = grant.metad_id.zip(grant.ca_key_pem) else {
        return Err(
            MetadError::Invalid("the cluster did not grant what a metad needs".into()).into(),
        );
    };
    begin(&dir, FOLLOWING)?;
    dir.save_authority_key(&key)?;
    dir.replace(&node, &NodeFile { id, ..node.clone() }, &identity)
}
