//! What only the leader does: plan repairs and hand them to the agents.
//!
//! - [`leader`]: the loop that follows the state, plans and carries out decisions
//! - [`agents`]: sessions with agents; reports come in, orders go out
//! - [`leader_memory`]: what the leader knows during its term; nothing of it is replicated
//! - `repair_progress`: the rate of repairs, and whether agents still make progress
//! - `retention`: has states noted and expired when that is due
//! - `agent_probe`: connects to the addresses at which agents could not reach each other

pub(crate) mod agent_probe;
pub mod agents;
pub mod leader;
pub mod leader_memory;
pub(crate) mod reencode;
pub(crate) mod repair_progress;
mod retention;
pub(crate) mod shard_search;
mod time_watch;
