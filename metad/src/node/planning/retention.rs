//! The leader's clock for retention: it proposes the steps that have become due, and the state decides what they do.

use crate::node::consensus::Consensus;
use crate::state::command::Command;
use crate::state::kv::KvError;
use qsfs_proto::ticks::next_idle_tick;

fn due_commands(consensus: &Consensus) -> Result<Vec<Command>, KvError> {
    let now_ms = consensus.now_ms();
    let agreed_ms = consensus.agreed_ms().min(now_ms);
    consensus.machine().read(|state| {
        let volumes = state.retention_due(now_ms, agreed_ms)?.into_iter();
        let mut commands: Vec<_> = volumes
            .map(|id| Command::AdvanceRetention(id, agreed_ms))
            .collect();
        let graces = state.delayed_graces()?;
        if graces
            .values()
            .any(|change| change.effective_ms <= agreed_ms)
        {
            commands.push(Command::ApplyDelayedGraces(agreed_ms));
        }
        Ok(commands)
    })
}

/// Whether the command would delete a volume with retention before the clocks of a majority agree that it is due.
pub(super) fn is_premature(consensus: &Consensus, command: &Command) -> Result<bool, KvError> {
    let Command::ExpireVolume(id) = command else {
        return Ok(false);
    };
    let agreed_ms = consensus.agreed_ms();
    consensus.machine().read(|state| {
        let is_early = state
            .removed_volume(*id)?
            .is_some_and(|removed| removed.delete_ms > agreed_ms);
        Ok(is_early && state.retain_ms(*id)? > 0)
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
            next_idle_tick().await;
        }
    }
}
