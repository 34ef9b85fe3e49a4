//! `qsfs certificate`: show or renew a certificate by hand. Daemons and commands renew theirs automatically.

use crate::table::{TextTable, print, print_json};
use crate::units;
use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use qsfs_metad::node::datadir::DataDir;
use qsfs_proto::api::Role;
use qsfs_proto::context::{Context, ContextError};
use qsfs_proto::identity::Identity;
use qsfs_proto::join::{Joiner, join};
use qsfs_proto::renewal;
use qsfs_proto::token::JoinToken;
use qsfs_zstor::id::ClientId;
use serde_json::json;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Directory with the certificate, below the data directory of a metad or an agent.
const IDENTITY_DIR: &str = "identity";

/// Role and subject of the admin certificate that `qsfs metad bootstrap` creates.
pub(crate) const ADMIN: (Role, &str) = (Role::Admin, "admin");

/// Advice for a cluster file whose certificate has expired.
pub(crate) const ADVICE: &str = "for a client, create a token (`qsfs token create --role client`) and run `qsfs certificate renew \
                                 --token-file FILE`; for the admin, run `qsfs certificate renew --authority DATA` on the machine of a metadata node";

/// Subcommands of `qsfs certificate`.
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
        /// Data directory of a metadata node on this machine, running or not, whose certificate authority signs
        /// the new certificate; creates the admin's cluster file if it is missing
        #[arg(long, value_name = "DATA", conflicts_with_all = ["token_file", "data"])]
        authority: Option<PathBuf>,
    },
}

/// Selects a certificate.
#[derive(Debug, Args)]
pub(crate) struct IdentityArguments {
    /// Data directory of a metadata node or an agent [default: use the cluster file]
    #[arg(long)]
    data: Option<PathBuf>,
}

/// Runs a subcommand of `qsfs certificate`.
pub(crate) async fn run(
    command: &CertificateCommand,
    cluster: Option<&Path>,
) -> anyhow::Result<()> {
    match command {
        CertificateCommand::Show { of, json } => show(&load(of, cluster)?, *json),
        CertificateCommand::Renew {
            of,
            token_file,
            authority,
        } => {
            let token = token_file.as_deref().map(crate::token::read_file);
            let token = token.transpose()?;
            let renewed = match &of.data {
                Some(data) => renew_daemon(data, token.as_deref()).await?,
                None => renew_cluster_file(cluster, token.as_deref(), authority.as_deref()).await?,
            };
            print(&format!(
                "renewed the certificate of {} {}; expires {}\n",
                renewed.role(),
                renewed.subject(),
                until(&renewed)?
            ))
        }
    }
}

fn load(of: &IdentityArguments, cluster: Option<&Path>) -> anyhow::Result<Identity> {
    match &of.data {
        Some(data) => Ok(Identity::load(&data.join(IDENTITY_DIR))?),
        None => Ok(Context::find(cluster)?.identity().clone()),
    }
}

fn until(identity: &Identity) -> anyhow::Result<String> {
    Ok(units::until(identity.expires_ms()?))
}

fn show(identity: &Identity, as_json: bool) -> anyhow::Result<()> {
    let validity = identity.validity()?;
    if as_json {
        let value = json!({
            "cluster": identity.cluster(), "role": identity.role(), "subject": identity.subject(),
            "expires_ms": validity.ends_ms, "life_ms": validity.life_ms(),
            "ended": validity.ends_ms <= units::now_ms(),
        });
        return print_json("certificate", &value);
    }
    let mut table = TextTable::new(&["ROLE", "SUBJECT", "EXPIRES", "MADE FOR"]);
    table.row(vec![
        identity.role().to_string(),
        identity.subject().to_owned(),
        until(identity)?,
        units::seconds(validity.life_ms() / 1_000),
    ]);
    table.print()
}

async fn renew_daemon(data: &Path, token: Option<&str>) -> anyhow::Result<Identity> {
    let identity = Identity::load(&data.join(IDENTITY_DIR))
        .with_context(|| format!("{} holds no metad or agent", data.display()))?;
    match identity.role() {
        Role::Metad if token.is_some() => {
            bail!("--token-file is not needed: a metadata node signs its own certificate")
        }
        Role::Metad => {
            let lifetime = certificate_lifetime(data, &identity).await?;
            Ok(qsfs_metad::renew_certificate_for(data, lifetime)?)
        }
        Role::Agent => Ok(qsfs_agent::renew_certificate(data, token).await?),
        role => bail!(
            "the certificate in {} is for role {role}, not for a metadata node or an agent",
            data.display()
        ),
    }
}

async fn renew_cluster_file(
    cluster: Option<&Path>,
    token: Option<&str>,
    authority: Option<&Path>,
) -> anyhow::Result<Identity> {
    let path = match (Context::locate(cluster), authority) {
        (Ok(path), Some(data)) if !path.exists() => return create_admin_file(&path, data).await,
        (Err(ContextError::NotFound(_)), Some(data)) => {
            return create_admin_file(&crate::client::user_context_path()?, data).await;
        }
        (located, _) => located?,
    };
    let context = Context::load(&path)?;
    let current = context.identity();
    let renewed = match (token, authority) {
        (Some(token), _) => renew_with_token(&context, token).await?,
        (None, Some(data)) => {
            let authority = qsfs_metad::authority(data)?;
            if authority.cluster() != current.cluster() {
                bail!(
                    "{} is for cluster {}, but the metadata node in {} belongs to cluster {}; give another file with --cluster FILE, which \
                     is created if missing",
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
            current.check_not_ended(units::now_ms(), ADVICE)?;
            let client = context.client(ClientId::random(&mut rand::rng()))?;
            renewal::request(&client, current).await?
        }
    };
    let kept = Context::update(&path, |context| context.with_identity(renewed))?;
    Ok(kept.identity().clone())
}

/// Lifetime of a certificate signed with the authority of a local metad: the cluster's setting, or, if the
/// cluster does not answer, the lifetime of the current certificate.
async fn certificate_lifetime(data: &Path, present: &Identity) -> anyhow::Result<Duration> {
    if let Some(lifetime) = qsfs_metad::configured_life(data).await? {
        return Ok(lifetime);
    }
    let life_ms = present.validity()?.life_ms();
    tracing::warn!(
        "the cluster does not answer: the new certificate is valid for {} like the current one, which may differ from the cluster's \
         setting",
        units::seconds(life_ms / 1_000)
    );
    Ok(Duration::from_millis(life_ms))
}

/// Creates a missing cluster file for the admin. Read access to the data of a metad suffices, because it holds
/// the certificate authority.
async fn create_admin_file(path: &Path, data: &Path) -> anyhow::Result<Identity> {
    let admin = create_cluster_file(path, data, ADMIN).await?;
    print(&format!("new cluster file: {}\n", path.display()))?;
    Ok(admin)
}

/// Writes a cluster file for this role and subject, signed by the authority in the data directory of a metad.
pub(crate) async fn create_cluster_file(
    path: &Path,
    data: &Path,
    (role, subject): (Role, &str),
) -> anyhow::Result<Identity> {
    let (node, metad, authority) = DataDir::read(data)?;
    let lifetime = certificate_lifetime(data, &metad).await?;
    let identity = authority.issue_for(role, subject, lifetime)?;
    let mut endpoints = vec![node.advertise];
    endpoints.extend(DataDir::peers_of(data)?);
    Context::new(endpoints, identity.clone(), None).save(path)?;
    Ok(identity)
}

async fn renew_with_token(context: &Context, token: &str) -> anyhow::Result<Identity> {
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
        name: crate::client::host_name(),
        location: String::new(),
        address: String::new(),
    };
    Ok(join(&token, joiner).await?.0)
}
