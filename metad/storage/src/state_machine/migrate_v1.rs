//! Converts a state of format 1, which stored every row as a value of its own, by copying it to a new directory in the
//! current format.

use super::rows::{MemoryPressure, Rows};
use super::{StateMachineError, flusher, generation};
use crate::environment::Environment;
use qsfs_metad_state::state::changes::Changes;
use std::path::Path;

/// Rows copied at once.
const COPY_ROWS: usize = 4_096;

/// Copies a state of format 1 to the next generation, which becomes the current one.
pub(super) fn copy(
    env: &Environment,
    state: &Path,
    number: u64,
) -> Result<Rows, StateMachineError> {
    let old = env.stores.open(&Rows::dir(state, number))?;
    old.verify()?;
    let copied = generation::fill_generation(env, state, number + 1, |kv| {
        let mut batch = Changes::default();
        let mut rows = 0;
        flusher::scan(old.as_ref(), &[], |key, value| {
            batch.insert(key, Some(value.to_vec()));
            rows += 1;
            if rows % COPY_ROWS == 0
                && kv.commit(std::mem::take(&mut batch)) != MemoryPressure::Room
            {
                kv.flush_memory()?;
            }
            Ok(true)
        })?;
        kv.commit(batch);
        Ok(())
    })?;
    generation::make_current(env, state, &copied)?;
    Ok(copied)
}
