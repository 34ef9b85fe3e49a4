//! `qsfs s3`: serve a volume over S3, manage the access keys, and confirm what is suspended.

mod confirm;
mod key;
mod serve;

pub(crate) use serve::ServeArguments;

use clap::Subcommand;
use qsfs_admin::connection;
use qsfs_admin::internal::ClusterChoice;
use qsfs_proto::context::Context;
use std::path::PathBuf;

#[derive(Debug, Subcommand)]
pub(crate) enum S3Command {
    /// Serve the top directories of a volume as buckets, in the foreground
    Serve(Box<ServeArguments>),
    /// Create, list and remove access keys
    #[command(subcommand)]
    Key(key::AccessKeyCommand),
    /// List and confirm the public access and the lifecycle rules that are suspended after a restore or a recovery
    Confirm(confirm::ConfirmArguments),
}

pub(crate) async fn run(command: S3Command, cluster: &ClusterChoice) -> anyhow::Result<()> {
    match command {
        S3Command::Serve(arguments) => serve::run(*arguments, cluster).await,
        S3Command::Key(command) => key::run(command, cluster).await,
        S3Command::Confirm(arguments) => confirm::run(arguments, cluster).await,
    }
}

/// The state directory of a gateway that is given none. It is not that of a mount, so that both can run together.
pub(crate) fn default_state_dir(context: &Context, volume: &str) -> anyhow::Result<PathBuf> {
    Ok(connection::state_dir(context)?
        .join("gateways")
        .join(volume))
}
