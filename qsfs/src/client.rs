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
use qsfs_admin::internal::ClusterChoice;
use qsfs_machine::internal::join_as_client;
use qsfs_proto::api::Role;
use qsfs_proto::token::JoinToken;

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

pub(crate) async fn run(command: &ClientCommand, cluster: &ClusterChoice) -> anyhow::Result<()> {
    let (token, name) = match command {
        ClientCommand::Join { token, name } => (token, name),
        ClientCommand::List { json } => return fence::list(*json, cluster).await,
        ClientCommand::Fence {
            name,
            keep_kits,
            apply,
        } => return fence::run(name, *keep_kits, *apply, cluster).await,
    };
    let target = match cluster.file() {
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
    join_as_client(
        &token,
        name.clone().unwrap_or_else(host_name),
        &target,
        &cluster.join_settings(),
    )
    .await?;
    print(&format!("cluster file written to {}\n", target.display()))
}
