//! `qsfs client`: make this machine a client of a cluster; list and fence clients.

mod fence;

use crate::table::print;
use crate::token::TokenArgument;
use anyhow::{Context as _, bail};
use clap::Subcommand;
use qsfs_proto::api::Role;
use qsfs_proto::context::Context;
use qsfs_proto::join::{Joiner, join};
use qsfs_proto::token::JoinToken;
use std::path::{Path, PathBuf};

/// Subcommands of `qsfs client`.
#[derive(Debug, Subcommand)]
pub(crate) enum ClientCommand {
    /// Join a cluster as a client, and write a cluster file for this machine
    Join {
        #[command(flatten)]
        token: TokenArgument,
        /// Name of this machine, as shown to operators [default: host name]
        #[arg(long)]
        name: Option<String>,
    },
    /// List the certificates of clients, admins and recovery kits
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Shut a client out for good, such as a stolen laptop
    Fence {
        /// Name as in `qsfs client list`; the digits at its end may be left out
        name: String,
        /// Do not fence the certificates in the recovery kits that it has
        #[arg(long)]
        keep_kits: bool,
        /// Carry out the plan; without this option it is only printed
        #[arg(long)]
        apply: bool,
    },
}

/// Runs a subcommand of `qsfs client`.
pub(crate) async fn run(command: &ClientCommand, cluster: Option<&Path>) -> anyhow::Result<()> {
    let (token, name) = match command {
        ClientCommand::Join { token, name } => (token, name),
        ClientCommand::List { json } => return fence::list(*json, cluster).await,
        ClientCommand::Fence {
            name,
            keep_kits,
            apply,
        } => return fence::run(name, *keep_kits, *apply, cluster).await,
    };
    let target = match cluster {
        Some(path) => path.to_owned(),
        None => user_context_path()?,
    };
    if target.exists() {
        bail!(
            "{} already exists; remove it, or give another file with --cluster FILE",
            target.display()
        );
    }
    let token: JoinToken = token.read()?.parse()?;
    if token.role() != Role::Client {
        bail!(
            "this token is for role {}, not client; create one with `qsfs token create --role client`",
            token.role()
        );
    }
    let joiner = Joiner {
        role: Role::Client,
        name: name.clone().unwrap_or_else(host_name),
        location: String::new(),
        address: String::new(),
    };
    let (identity, grant) = join(&token, joiner).await?;
    Context::new(grant.endpoints, identity, None).save(&target)?;
    print(&format!("cluster file written to {}\n", target.display()))
}

/// `~/.config/qsfs/cluster.toml`.
pub(crate) fn user_context_path() -> anyhow::Result<PathBuf> {
    let config = std::env::var_os("XDG_CONFIG_HOME")
        .map(PathBuf::from)
        .filter(|dir| dir.is_absolute())
        .or_else(|| std::env::home_dir().map(|home| home.join(".config")))
        .context("HOME is not set; give the cluster file with --cluster FILE")?;
    Ok(config.join("qsfs/cluster.toml"))
}

/// Host name of this machine.
pub(crate) fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname")
        .map(|name| name.trim().to_owned())
        .unwrap_or_else(|_| "client".to_owned())
}
