//! `qsfs certificate replace-authority | follow`: give the cluster a new certificate authority. Each command covers all
//! certificates of one machine.

use crate::output::{print, print_plan};
use crate::units;
use anyhow::{Context as _, bail};
use clap::Args;
use qsfs_admin::CommandError;
use qsfs_admin::internal::ClusterChoice;
use qsfs_admin::internal::IDENTITY_DIR;
use qsfs_metad::internal::{AuthorityReplacement, follow_authority};
use qsfs_metad::node::datadir::DataDir;
use qsfs_proto::ErrorKind;
use qsfs_proto::api::Role;
use qsfs_proto::context::Context;
use qsfs_proto::identity::Identity;
use qsfs_proto::internal::Signatures;
use qsfs_proto::token::{JoinToken, TOKEN_PREFIX, TokenError};
use std::path::{Path, PathBuf};
use std::time::Duration;

#[derive(Debug, Args)]
pub(crate) struct ReplaceArguments {
    #[command(flatten)]
    machine: MachineArguments,
    /// Signatures of all certificates; ml-dsa is quantum-safe [default: the present ones]
    #[arg(long, value_name = "ecdsa|ml-dsa")]
    signatures: Option<Signatures>,
    /// Carry out the plan; without this option it is only printed
    #[arg(long)]
    apply: bool,
}

#[derive(Debug, Args)]
pub(crate) struct FollowArguments {
    #[command(flatten)]
    machine: MachineArguments,
    /// File with a token for the metadata node of this machine, or else one for its agent and one for its client; - is
    /// standard input
    #[arg(long, value_name = "FILE")]
    token_file: PathBuf,
}

#[derive(Debug, Args)]
struct MachineArguments {
    /// Data directory of a metadata node or an agent; can be given several times [default: those of the services]
    #[arg(long, value_name = "DIR")]
    data: Vec<PathBuf>,
}

/// A certificate on this machine.
struct LocalCertificate {
    /// The data directory of a node, or the cluster file of a client or an admin.
    path: PathBuf,
    identity: Identity,
}

impl MachineArguments {
    /// Finds the certificates of this machine, that of a metadata node first.
    fn certificates(&self, cluster: &ClusterChoice) -> anyhow::Result<Vec<LocalCertificate>> {
        let mut dirs = self.data.clone();
        if dirs.is_empty() {
            dirs.extend([crate::metad::DATA_DIR, crate::agent::DATA_DIR].map(PathBuf::from));
            // A directory that cannot be read stays, so that its error is reported.
            dirs.retain(|dir| dir.join(IDENTITY_DIR).try_exists().unwrap_or(true));
        }
        let mut files: Vec<_> = dirs
            .iter()
            .map(|dir| dir.join(crate::metad::CLUSTER_FILE))
            .collect();
        files.extend(Context::locate(cluster.file()));
        files.dedup();
        let mut found = Vec::new();
        for path in dirs {
            let identity = Identity::load(&path.join(IDENTITY_DIR))
                .with_context(|| format!("{} holds no metad or agent", path.display()))?;
            found.push(LocalCertificate { path, identity });
        }
        for path in files.into_iter().filter(|path| path.exists()) {
            let identity = Context::load(&path)?.identity().clone();
            found.push(LocalCertificate { path, identity });
        }
        found.sort_by_key(|certificate| certificate.identity.role());
        Ok(found)
    }
}

impl LocalCertificate {
    /// Replaces the certificate by one that the metadata node in `data` signs.
    fn follow_node(&self, data: &Path) -> anyhow::Result<()> {
        let (node, metad, authority) = DataDir::read(data)?;
        let life = Duration::from_millis(metad.validity()?.life_ms());
        let new = authority.issue_for(self.identity.role(), self.identity.subject(), life)?;
        if new.role() == Role::Agent {
            return Ok(new.save(&self.path.join(IDENTITY_DIR))?);
        }
        Context::update(&self.path, |context| {
            let mut endpoints = context.endpoints().to_vec();
            endpoints.retain(|endpoint| *endpoint != node.advertise);
            endpoints.insert(0, node.advertise);
            context.with_identity(new).with_endpoints(endpoints)
        })?;
        Ok(())
    }

    async fn follow_token(&self, token: &JoinToken, cluster: &ClusterChoice) -> anyhow::Result<()> {
        let text = token.to_string();
        match token.role() {
            Role::Metad => follow_authority(&self.path, token, &cluster.join_settings()).await?,
            Role::Agent => drop(
                qsfs_agent::internal::renew_certificate_with(
                    &self.path,
                    Some(&text),
                    cluster.addresses(),
                )
                .await?,
            ),
            Role::Client | Role::Admin => {
                let own_file = cluster.with_file(Some(self.path.clone()));
                drop(super::renew_cluster_file(&own_file, Some(&text), None).await?)
            }
        }
        Ok(())
    }

    /// Announces a restart if the cluster file has got other rights, because a running session cannot take those over.
    fn print_restart(&self) -> anyhow::Result<()> {
        if self.identity.role() != Role::Client
            || Context::load(&self.path)?.identity().peer() == self.identity.peer()
        {
            return Ok(());
        }
        print(
            "its new certificate is of another kind, so its volumes must be mounted again. The mounts of services and \
             containers do that by themselves; restart any other mount, and the programs that have files open\n",
        )
    }

    fn print_done(&self) -> anyhow::Result<()> {
        print(&format!(
            "the {} in {} has the new authority\n",
            self.identity.role(),
            self.path.display()
        ))
    }
}

pub(super) async fn replace(
    arguments: &ReplaceArguments,
    cluster: &ClusterChoice,
) -> anyhow::Result<()> {
    let mut others = arguments.machine.certificates(cluster)?;
    let mut nodes = others
        .iter()
        .filter(|found| found.identity.role() == Role::Metad);
    let (Some(_), None) = (nodes.next(), nodes.next()) else {
        bail!(
            "this needs exactly one metadata node; run it on the machine of one, and give its directory with --data"
        );
    };
    let node = others.remove(0);
    others.retain(|other| other.identity.cluster() == node.identity.cluster());
    let replacement = AuthorityReplacement::prepare(&node.path)?;
    let former = replacement.former;
    let signatures = arguments.signatures.unwrap_or(former.signatures);
    let (entry, time_ms, is_short) = replacement.last_entry();
    let mut plan = format!(
        "replace the {former} by a new one with {signatures} signatures\n\
         the cluster continues from entry {entry} ({}) of this node; use another node if that has a later entry\n\
         all certificates, tokens and web logins end, and every other machine must run `qsfs certificate follow`",
        units::date(time_ms)
    );
    if is_short {
        plan.push_str("\nWARNING: this node has lost the end of its log");
    }
    if !arguments.apply {
        return print_plan(&plan, false);
    }
    let (new, tokens) = replacement.apply(signatures).await?;
    print_plan(&plan, true)?;
    print(&format!(
        "the cluster has the {new}\ntokens for the other machines, each valid for one use:\n"
    ))?;
    for token in tokens {
        print(&format!("{} {token}\n", token.role()))?;
    }
    for other in others {
        other.follow_node(&node.path)?;
        other.print_done()?;
    }
    print(
        "no recovery kit can recover the cluster until a writer of its volume has followed; until then, keep a copy of \
         the new ca-key.pem\n",
    )?;
    crate::daemon::print_how_to_start("metad", &node.path)
}

pub(super) async fn follow(
    arguments: &FollowArguments,
    cluster: &ClusterChoice,
) -> anyhow::Result<()> {
    let mut tokens = parse_tokens(&crate::token::read_file(&arguments.token_file)?)?;
    let first = tokens.first().ok_or(TokenError::NotAToken)?.clone();
    if tokens
        .iter()
        .any(|token| token.ca_hash() != first.ca_hash())
    {
        bail!("the tokens are of different certificate authorities; give only the newest tokens");
    }
    let mut certificates = arguments.machine.certificates(cluster)?;
    certificates.retain(|found| found.identity.cluster() == first.cluster());
    if certificates.is_empty() {
        bail!(
            "this machine has no certificate of cluster {}; name a node with --data DIR or a cluster file with \
             --cluster FILE, or run `qsfs client join`",
            first.cluster()
        );
    }
    let mut node = None;
    let mut left = Vec::new();
    for found in &certificates {
        let role = found.identity.role();
        let is_current = found.identity.authority().fingerprint == first.ca_hash();
        let token = tokens.iter().position(|token| token.role() == role);
        match (token.map(|at| tokens.remove(at)), node) {
            // A metadata node has its new certificate before it has finished following.
            (Some(token), _) if role == Role::Metad || !is_current => {
                found.follow_token(&token, cluster).await?
            }
            _ if is_current => {}
            (_, Some(node)) if role != Role::Metad => found.follow_node(node)?,
            _ => {
                left.push(advice_for(found));
                continue;
            }
        }
        if role == Role::Metad {
            node = Some(&found.path);
        }
        found.print_done()?;
        found.print_restart()?;
    }
    match left.is_empty() {
        true => Ok(()),
        false => Err(CommandError::new(ErrorKind::FindingsRemain, left.join(". ")).into()),
    }
}

fn advice_for(found: &LocalCertificate) -> String {
    let advice = match found.identity.role() {
        Role::Admin => {
            "replace it by the admin's file of a metadata node that has followed".to_owned()
        }
        role => {
            format!("repeat this with a token from `qsfs --local-admin token create --role {role}`")
        }
    };
    format!(
        "{} still has the former authority; {advice}",
        found.path.display()
    )
}

fn parse_tokens(text: &str) -> Result<Vec<JoinToken>, TokenError> {
    let text = qsfs_proto::text::tidy(text).to_ascii_lowercase();
    let rests = text.split(TOKEN_PREFIX).skip(1);
    rests
        .map(|rest| format!("{TOKEN_PREFIX}{rest}").parse())
        .collect()
}
