//! `qsfs client`: make this machine a client of a cluster; list and fence clients and nodes.

mod fence;
mod nodes;
pub(crate) mod rights;

use crate::output::print;
use crate::token::TokenArgument;
use anyhow::bail;
use clap::Subcommand;
use qsfs_admin::address::host_name;
use qsfs_admin::cluster_file;
use qsfs_proto::api::Role;
use qsfs_proto::context::Context;
use qsfs_proto::join::{Joiner, join};
use qsfs_proto::token::JoinToken;
use std::path::Path;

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
    /// List the certificates of clients, admins, recovery kits and nodes, with their rights
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Permanently refuse the certificate of a client or a node, such as a stolen laptop
    Fence {
        /// Name as in `qsfs client list`; the digits at its end may be left out
        name: String,
        /// Do not fence the certificates in the client's recovery kits
        #[arg(long)]
        keep_kits: bool,
        /// Carry out the plan; without this option it is only printed
        #[arg(long)]
        apply: bool,
    },
}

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
        None => cluster_file::user_path()?,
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
    join_as_client(&token, name.clone().unwrap_or_else(host_name), &target).await?;
    print(&format!("cluster file written to {}\n", target.display()))
}

/// Exchanges a client's token for a certificate, and writes the cluster file `target`.
pub(crate) async fn join_as_client(
    token: &JoinToken,
    name: String,
    target: &Path,
) -> anyhow::Result<()> {
    let joiner = Joiner {
        role: Role::Client,
        name,
        location: String::new(),
        address: String::new(),
    };
    let (identity, grant) = join(token, joiner).await?;
    // A given address may be the only way from this machine to the cluster.
    let endpoints = qsfs_proto::internal::with_given_addresses(&grant.endpoints);
    Ok(Context::new(endpoints, identity, None).save(target)?)
}
