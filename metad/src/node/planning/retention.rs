//! The leader's clock for retention: it proposes the steps that have become due, and the state decides what they do.

use crate::node::consensus::Consensus;
use crate::state::command::Command;
use crate::state::kv::KvError;
use std::time::Duration;

/// Pause after a round in which nothing was committed. States are at least this far apart.
const IDLE: Duration = Duration::from_secs(1);

fn due_commands(consensus: &Consensus) -> Result<Vec<Command>, KvError> {
    let now_ms = consensus.now_ms();
    consensus.machine().read(|state| {
        let volumes = state.retention_due(now_ms)?.into_iter();
        let mut commands: Vec<_> = volumes.map(Command::AdvanceRetention).collect();
        let graces = state.delayed_graces()?;
        if graces.values().any(|change| change.effective_ms <= now_ms) {
            commands.push(Command::ApplyDelayedGraces);
        }
        Ok(commands)
    })
}

/// Runs until it is dropped at the end of the term.
pub(super) async fn run(consensus: &Consensus) {
    loop {
        let commands = due_commands(consensus).unwrap_or_else(|error| {
            tracing::error!(%error, "cannot read what is due for retention");
            Vec::new()
        });
        let mut has_advanced = false;
        for command in commands {
            match consensus.propose_internal(command).await {
                Ok(_) => has_advanced = true,
                Err(error) => tracing::debug!(?error, "a step of retention was not committed"),
            }
        }
        if !has_advanced {
            tokio::time::sleep(IDLE).await;
        }
    }
}
