//! `qsfs token`: create, list and revoke join tokens.

use crate::client::rights::Rights;
use crate::output::{TextTable, print, print_json};
use crate::units;
use anyhow::{Context as _, bail};
use clap::{Args, Subcommand, ValueEnum};
use qsfs_admin::connection::ClusterConnection;
use qsfs_admin::internal::ClusterChoice;
use qsfs_admin::tokens::{create, new_token};
use qsfs_proto::api::{Mutation, Role};
use qsfs_proto::text;
use qsfs_zstor::id::VolumeName;
use serde_json::json;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Maximum number of bytes read from a token file.
const TOKEN_FILE_BYTES_MAX: u64 = 64 << 10;

/// A join token, given as an argument or in a file.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(crate) struct TokenArgument {
    /// Join token, valid for one use; --token-file keeps it out of process lists
    token: Option<String>,
    /// File with the join token; - is standard input
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
}

impl TokenArgument {
    /// Reads the token.
    pub(crate) fn read(&self) -> anyhow::Result<String> {
        match (&self.token, &self.token_file) {
            (Some(token), _) => Ok(token.clone()),
            (None, Some(file)) => read_file(file),
            (None, None) => bail!("give a token or --token-file FILE"),
        }
    }
}

/// Reads a token from a file; `-` is standard input.
pub(crate) fn read_file(file: &Path) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    let mut read = |from: &mut dyn Read| from.take(TOKEN_FILE_BYTES_MAX).read_to_end(&mut bytes);
    if file.as_os_str() == "-" {
        read(&mut std::io::stdin()).context("reading the token")?;
    } else {
        File::open(file)
            .and_then(|mut file| read(&mut file))
            .with_context(|| format!("reading the token from {}", file.display()))?;
    }
    Ok(text::decode(&bytes).to_string())
}

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Print a new join token, valid for one use
    Create {
        /// Role of the process that may join
        #[arg(long)]
        role: TokenRole,
        /// The only volume that the client may use [default: all volumes]
        #[arg(long, value_name = "NAME")]
        volume: Option<VolumeName>,
        /// Let the client only read that volume
        #[arg(long, requires = "volume")]
        read_only: bool,
        /// Time until the token expires
        #[arg(long, default_value = "1h", value_parser = units::parse_duration)]
        ttl: Duration,
    },
    /// List tokens, without their secrets
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Revoke a token
    Revoke {
        /// Prefix of the token, as shown by `qsfs token list`
        prefix: String,
    },
}

/// Roles that a token can grant.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum TokenRole {
    /// A storage agent
    Agent,
    /// A metadata node
    Metad,
    /// A client
    Client,
}

impl From<TokenRole> for Role {
    fn from(role: TokenRole) -> Self {
        match role {
            TokenRole::Agent => Self::Agent,
            TokenRole::Metad => Self::Metad,
            TokenRole::Client => Self::Client,
        }
    }
}

pub(crate) async fn run(command: &TokenCommand, cluster: &ClusterChoice) -> anyhow::Result<()> {
    let connection = cluster.connect()?;
    match command {
        TokenCommand::Create {
            role,
            volume,
            read_only,
            ttl,
        } => {
            let token = match (volume, role) {
                (None, _) => create(&connection, (*role).into(), *ttl).await?,
                (Some(volume), TokenRole::Client) => {
                    create_for_volume(&connection, volume, *read_only, *ttl).await?
                }
                (Some(_), _) => bail!(
                    "only a client can be limited to a volume; give --role client, or no --volume"
                ),
            };
            print(&format!("{token}\n"))
        }
        TokenCommand::List { json } => list(&connection, *json).await,
        TokenCommand::Revoke { prefix } => {
            let prefix = prefix.clone();
            connection.apply(Mutation::RevokeToken { prefix }).await
        }
    }
}

async fn create_for_volume(
    connection: &ClusterConnection,
    name: &VolumeName,
    read_only: bool,
    ttl: Duration,
) -> anyhow::Result<String> {
    let volume = connection.volume(name).await?.id;
    let token = new_token(connection, Role::Client).await?;
    connection
        .apply(Mutation::CreateVolumeToken {
            hash: token.secret_hash(),
            ttl_ms: units::millis(ttl),
            volume,
            read_only,
        })
        .await?;
    Ok(token.to_string())
}

async fn list(connection: &ClusterConnection, json: bool) -> anyhow::Result<()> {
    let tokens = connection.client().tokens().await?;
    let volumes = connection.client().volumes().await?;
    let tokens = tokens.into_iter().map(|token| {
        let rights = Rights::new(token.role, token.volume, token.read_only, &volumes);
        (token, rights)
    });
    if json {
        let rows = tokens.map(|(token, rights)| rights.add_to(json!(token)));
        return print_json("tokens", &rows.collect::<Vec<_>>());
    }
    let mut table = TextTable::new(&["TOKEN", "ROLE", "EXPIRES", "USED", "ACCESS", "RIGHTS"]);
    for (token, rights) in tokens {
        table.row(vec![
            token.prefix,
            token.role.to_string(),
            units::until(token.expires_ms),
            if token.used { "yes" } else { "no" }.to_owned(),
            rights.access(),
            rights.name().to_owned(),
        ]);
    }
    table.print()
}
