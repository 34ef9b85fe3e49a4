//! Joins and changes the agent of this machine, and gives its directories to the user of the service.

use crate::frontend::Frontend;
use crate::quiet_disks::QuietArguments;
use crate::service_user::ServiceUser;
use qsfs_agent::AgentJoinOptions;
use qsfs_agent::control::{self, AgentChange};
use qsfs_agent::internal::{begin_join, is_free_backend};
use qsfs_proto::internal::JoinSettings;
use std::path::Path;

/// Joins an agent to its cluster, without starting it. `delete_delay` is in seconds.
pub async fn join_agent(
    options: AgentJoinOptions,
    delete_delay: Option<u32>,
    quiet: &QuietArguments,
    settings: &JoinSettings,
    frontend: &dyn Frontend,
) -> anyhow::Result<()> {
    quiet.check()?;
    let data = options.data.clone();
    let dirs: Vec<_> = options
        .backends
        .iter()
        .map(|backend| backend.dir.clone())
        .collect();
    let mut pending = begin_join(options, delete_delay, settings).await?;
    // The owner changes first, because a join that is complete cannot be repeated.
    if let Some(user) = ServiceUser::for_new_agent(&data) {
        dirs.iter()
            .chain([&data])
            .try_for_each(|dir| user.give(dir))?;
    }
    quiet.apply_to_join(&mut pending, &data)?;
    for notice in &pending.notices {
        frontend.print(&format!("{notice}\n"))?;
    }
    let joined = pending.finish()?;
    tracing::info!(agent = %joined.agent, endpoint = joined.endpoint, "joined");
    Ok(())
}

/// Returns the plan of the running agent with the data directory `data` for a change. With `apply` it was carried out.
pub async fn change_agent(data: &Path, change: AgentChange, apply: bool) -> anyhow::Result<String> {
    if let AgentChange::Attach { dir, .. } = &change
        && let Some(user) = ServiceUser::owning(data)
    {
        // A disk from another installation may belong to another user id, so that the agent cannot even read it.
        let is_foreign = !user.owns(dir) && is_free_backend(data, dir)?;
        match (is_foreign, apply) {
            (true, true) => user.give(dir)?,
            (false, true) => user.give_if_empty(dir)?,
            (true, false) => {
                return Ok(format!(
                    "{} has been a backend of this cluster; give it to the user of the service, and add it to this \
                     agent with its contents",
                    dir.display()
                ));
            }
            (false, false) => {}
        }
    }
    Ok(control::ask(data, change, apply).await?)
}
