//! The leader's clock for retention: it proposes the steps that have become due, and the state decides what they do.

use crate::node::consensus::Consensus;
use crate::state::audit;
use crate::state::command::Command;
use crate::state::kv::KvError;
use qsfs_proto::ticks::next_idle_tick;

/// The pause after which the clocks of a majority may be known.
const AGREEMENT_RETRY_MS: u64 = 500;

fn due_commands(consensus: &Consensus) -> Result<Vec<Command>, KvError> {
    let now_ms = consensus.now_ms();
    let time = consensus.witnessed_time().until(consensus.agreed_ms());
    consensus.machine().read(|state| {
        let volumes = state.retention_due_by(now_ms, |retain_ms| time.reached_ms(retain_ms))?;
        let mut commands: Vec<_> = volumes
            .into_iter()
            .map(|(id, agreed_ms)| Command::AdvanceRetention(id, agreed_ms))
            .collect();
        let graces = state.delayed_graces()?;
        if let Some(first_ms) = graces.values().map(|change| change.effective_ms).min() {
            let agreed_ms = time.reached_ms(state.longest_retention_ms()?).min(now_ms);
            commands
                .extend((first_ms <= agreed_ms).then_some(Command::ApplyDelayedGraces(agreed_ms)));
        }
        let reached_ms = time.reached_ms(audit::KEPT_MS).min(now_ms);
        if state.is_audit_expiry_due(reached_ms)? {
            commands.push(Command::ExpireAuditEvents(reached_ms));
        }
        Ok(commands)
    })
}

/// Returns for how long a command must wait that would delete a removed volume on the word of one clock.
pub(super) fn premature_by_ms(
    consensus: &Consensus,
    command: &Command,
) -> Result<Option<u64>, KvError> {
    let Command::ExpireVolume(id) = command else {
        return Ok(None);
    };
    let agreed_ms = consensus.agreed_ms();
    let time = consensus.witnessed_time();
    consensus.machine().read(|state| {
        let Some(removed) = state.removed_volume(*id)? else {
            return Ok(None);
        };
        let grace_ms = removed.delete_ms.saturating_sub(removed.removed_ms);
        let left_ms = grace_ms.saturating_sub(time.age_ms(removed.removed_ms));
        let lacks_majority = removed.delete_ms > agreed_ms && state.retain_ms(*id)? > 0;
        Ok((left_ms > 0 || lacks_majority).then_some(left_ms.max(AGREEMENT_RETRY_MS)))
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
