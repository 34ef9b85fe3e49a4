//! `qsfs certificate`: show or renew a certificate by hand. Daemons and commands renew theirs automatically.

mod authority;

use crate::output::{TextTable, print, print_json};
use crate::units;
use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use qsfs_admin::cluster_file::{self, ADMIN, EXPIRED_ADVICE, certificate_lifetime};
use qsfs_admin::internal::ClusterChoice;
use qsfs_admin::internal::IDENTITY_DIR;
use qsfs_agent::internal::renew_certificate_with;
use qsfs_proto::api::{JoinGrant, Role};
use qsfs_proto::context::{Context, ContextError};
use qsfs_proto::identity::Identity;
use qsfs_proto::internal::LearnedAddresses;
use qsfs_proto::internal::join_with;
use qsfs_proto::join::Joiner;
use qsfs_proto::renewal;
use qsfs_proto::token::JoinToken;
use qsfs_zstor::id::ClientId;
use qsfs_zstor::random::os_rng;
use serde_json::json;
use std::path::{Path, PathBuf};

#[derive(Debug, Subcommand)]
pub(crate) enum CertificateCommand {
    /// Show the owner and the expiry of a certificate
    Show {
        #[command(flatten)]
        of: IdentityArguments,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Renew a certificate now; a running daemon starts to use it by itself
    Renew {
        #[command(flatten)]
        of: IdentityArguments,
        /// File with a join token for the same role, needed if the certificate has expired; - is standard input
        #[arg(long, value_name = "FILE")]
        token_file: Option<PathBuf>,
        /// Data directory of a metadata node on this machine, which need not run. Its certificate authority signs the
        /// new certificate. The admin's cluster file is created if it is missing
        #[arg(long, value_name = "DATA", conflicts_with_all = ["token_file", "data"])]
        authority: Option<PathBuf>,
    },
    /// Give the cluster a new certificate authority, such as after the theft of a metadata node; run it on one stopped
    /// metadata node
    ReplaceAuthority(authority::ReplaceArguments),
    /// Give this machine certificates of a new authority; stop its metadata node first
    Follow(authority::FollowArguments),
}

/// The options that select a certificate: that of a daemon, or that of the cluster file.
#[derive(Debug, Args)]
pub(crate) struct IdentityArguments {
    /// Data directory of a metadata node or an agent [default: use the cluster file]
    #[arg(long)]
    data: Option<PathBuf>,
}

pub(crate) async fn run(
    command: &CertificateCommand,
    cluster: &ClusterChoice,
) -> anyhow::Result<()> {
    match command {
        CertificateCommand::ReplaceAuthority(arguments) => {
            authority::replace(arguments, cluster).await
        }
        CertificateCommand::Follow(arguments) => authority::follow(arguments, cluster).await,
        CertificateCommand::Show { of, json } => show(&load(of, cluster)?, *json),
        CertificateCommand::Renew {
            of,
            token_file,
            authority,
        } => {
            let token = token_file.as_deref().map(crate::token::read_file);
            let token = token.transpose()?;
            let former = load(of, cluster).ok();
            let renewed = match &of.data {
                Some(data) => renew_daemon(data, token.as_deref(), cluster).await?,
                None => renew_cluster_file(cluster, token.as_deref(), authority.as_deref()).await?,
            };
            print(&describe_renewal(former.as_ref(), &renewed)?)
        }
    }
}

/// An agent keeps the certificate that ends last, so a renewal may change nothing.
fn describe_renewal(former: Option<&Identity>, saved: &Identity) -> anyhow::Result<String> {
    let owner = format!("{} {}", saved.role(), saved.subject());
    let until = until(saved)?;
    Ok(match former == Some(saved) {
        true => format!(
            "kept the certificate of {owner}, because a new one would end earlier; expires {until}\n"
        ),
        false => format!("renewed the certificate of {owner}; expires {until}\n"),
    })
}

fn load(of: &IdentityArguments, cluster: &ClusterChoice) -> anyhow::Result<Identity> {
    match &of.data {
        Some(data) => Ok(Identity::load(&data.join(IDENTITY_DIR))?),
        None => Ok(Context::find(cluster.file())?.identity().clone()),
    }
}

fn until(identity: &Identity) -> anyhow::Result<String> {
    Ok(units::until(identity.expires_ms()?))
}

fn show(identity: &Identity, as_json: bool) -> anyhow::Result<()> {
    let validity = identity.validity()?;
    let authority = identity.authority();
    if as_json {
        let value = json!({
            "cluster": identity.cluster(), "role": identity.role(), "subject": identity.subject(),
            "expires_ms": validity.ends_ms, "life_ms": validity.life_ms(),
            "ended": validity.ends_ms <= units::now_ms(),
            "authority": authority.short_name(), "signatures": authority.signatures.to_string(),
        });
        return print_json("certificate", &value);
    }
    let mut table = TextTable::new(&[
        "ROLE",
        "SUBJECT",
        "EXPIRES",
        "MADE FOR",
        "AUTHORITY",
        "SIGNATURES",
    ]);
    table.row(vec![
        identity.role().to_string(),
        identity.subject().to_owned(),
        until(identity)?,
        units::seconds(validity.life_ms() / 1_000),
        authority.short_name(),
        authority.signatures.to_string(),
    ]);
    table.print()
}

async fn renew_daemon(
    data: &Path,
    token: Option<&str>,
    cluster: &ClusterChoice,
) -> anyhow::Result<Identity> {
    let identity = Identity::load(&data.join(IDENTITY_DIR))
        .with_context(|| format!("{} holds no metad or agent", data.display()))?;
    match identity.role() {
        Role::Metad if token.is_some() => {
            bail!(
                "--token-file is not needed: a metadata node signs its own certificate. After a replacement of the \
                 authority, run `qsfs certificate follow`"
            )
        }
        Role::Metad => {
            let lifetime = certificate_lifetime(data, &identity).await?;
            Ok(qsfs_metad::renew_certificate_for(data, lifetime)?)
        }
        Role::Agent => Ok(renew_certificate_with(data, token, cluster.addresses()).await?),
        role => bail!(
            "the certificate in {} is for role {role}, not for a metadata node or an agent",
            data.display()
        ),
    }
}

async fn renew_cluster_file(
    cluster: &ClusterChoice,
    token: Option<&str>,
    authority: Option<&Path>,
) -> anyhow::Result<Identity> {
    let path = match (Context::locate(cluster.file()), authority) {
        (Ok(path), Some(data)) if !path.exists() => return create_admin_file(&path, data).await,
        (Err(ContextError::NotFound(_)), Some(data)) => {
            return create_admin_file(&cluster_file::user_path()?, data).await;
        }
        (located, _) => located?,
    };
    let context = Context::load(&path)?;
    let current = context.identity();
    let mut learned = LearnedAddresses::default();
    let renewed = match (token, authority) {
        (Some(token), _) => {
            let (renewed, grant) = renew_with_token(&context, token, cluster).await?;
            learned = LearnedAddresses::of_members(grant.endpoints);
            renewed
        }
        (None, Some(data)) => {
            let authority = qsfs_metad::authority(data)?;
            if authority.cluster() != current.cluster() {
                bail!(
                    "{} is for cluster {}, but the metadata node in {} belongs to cluster {}; give another file with \
                     --cluster FILE, which is created if missing",
                    path.display(),
                    current.cluster(),
                    data.display(),
                    authority.cluster()
                );
            }
            let lifetime = certificate_lifetime(data, current).await?;
            authority.issue_for(current.role(), current.subject(), lifetime)?
        }
        (None, None) => {
            current.check_not_ended(units::now_ms(), EXPIRED_ADVICE)?;
            let (context, _) = cluster.with_file(Some(path.clone())).load()?;
            let client = context.client(ClientId::random(&mut os_rng()))?;
            renewal::request(&client, current).await?
        }
    };
    renewed
        .authority()
        .check_not_replaced_by(&current.authority())?;
    let kept = Context::update(&path, |context| {
        let endpoints = learned.merge(context.endpoints());
        context.with_identity(renewed).with_endpoints(endpoints)
    })?;
    Ok(kept.identity().clone())
}

/// Creates a missing cluster file for the admin. Read access to the data of a metad suffices, because that directory
/// holds the certificate authority.
async fn create_admin_file(path: &Path, data: &Path) -> anyhow::Result<Identity> {
    let admin = cluster_file::create(path, data, ADMIN).await?;
    print(&format!("new cluster file: {}\n", path.display()))?;
    Ok(admin)
}

async fn renew_with_token(
    context: &Context,
    token: &str,
    cluster: &ClusterChoice,
) -> anyhow::Result<(Identity, JoinGrant)> {
    let token: JoinToken = token.parse()?;
    let current = context.identity();
    if token.role() != current.role() || token.cluster() != current.cluster() {
        bail!(
            "the token is for role {} in cluster {}, but the cluster file is for role {} in cluster {}",
            token.role(),
            token.cluster(),
            current.role(),
            current.cluster()
        );
    }
    let joiner = Joiner {
        role: token.role(),
        name: qsfs_admin::address::host_name(),
        location: String::new(),
        address: String::new(),
    };
    Ok(join_with(&token, joiner, &cluster.join_settings()).await?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use qsfs_proto::ca::CertificateAuthority;
    use qsfs_proto::renewal::{IdentityDir, IdentityStore as _};
    use qsfs_zstor::id::ClusterId;
    use std::time::Duration;

    /// After a clock was ahead, the command said "renewed" although the agent kept its certificate.
    #[test]
    fn a_certificate_that_ends_later_is_reported_as_kept() -> anyhow::Result<()> {
        let authority = CertificateAuthority::create(ClusterId::from_bytes([7; 16]))?;
        let issue = |days: u64| {
            authority.issue_for(Role::Agent, "home/nas", Duration::from_secs(days * 86_400))
        };
        let dir = tempfile::tempdir()?;
        let store = IdentityDir(dir.path().to_owned());
        let former = store.keep(&issue(200)?)?;
        for (days, word) in [(100, "kept"), (300, "renewed")] {
            let said = describe_renewal(Some(&former), &store.keep(&issue(days)?)?)?;
            assert!(said.starts_with(word), "{said}");
        }
        Ok(())
    }
}
