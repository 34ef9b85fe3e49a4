//! `qsfs metad notify-test`: send a test message as the node of this machine would.

use super::DATA_DIR;
use crate::output::print;
use anyhow::Context as _;
use qsfs_admin::internal::ClusterChoice;
use qsfs_machine::internal::metad_variables;
use qsfs_metad_notify::internal::{
    NotifyArguments, check_not_edited, other_trust_variables, send_test,
};
use std::os::unix::process::CommandExt as _;
use std::path::Path;

pub(super) async fn run(
    data: &Path,
    options: &NotifyArguments,
    cluster: &ClusterChoice,
) -> anyhow::Result<()> {
    if data == Path::new(DATA_DIR)
        && !options.check()?.sets_destination()
        && let Some(variable) = metad_variables()
    {
        check_not_edited(data, &variable)?;
    }
    let variables = other_trust_variables(data);
    if variables.is_empty() {
        return send_test(data, options, print).await;
    }
    // A process with threads cannot change its variables safely, so it starts again with those of the node.
    let mut command = cluster.command()?;
    for (name, value) in variables {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    Err(command.args(std::env::args_os().skip(1)).exec())
        .context("starting again with the variables of the node")
}
