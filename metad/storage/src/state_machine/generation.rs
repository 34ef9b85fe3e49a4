//! The directories of the state. Each generation of the state has its own, and one file names the current one.

use super::rows::{MemoryPressure, Rows};
use super::snapshot::{self, Meta};
use super::{Current, StateMachineError, load_raft_row, migrate_v1};
use crate::durable;
use crate::environment::Environment;
use qsfs_metad_state::state::kv::KvError;
use std::path::{Path, PathBuf};

/// Creates the directories for the state and for snapshots. Returns that of the state.
pub(super) fn make_dirs(env: &Environment, dir: &Path) -> Result<PathBuf, StateMachineError> {
    let state = dir.join("state");
    for path in [&state, &dir.join("snapshot")] {
        let made = env.media.create_dir_all(path);
        made.map_err(StateMachineError::io("create", path))?;
    }
    Ok(state)
}

pub(super) fn open_generation(
    env: &Environment,
    state: &Path,
    generation: u64,
) -> Result<Current, StateMachineError> {
    let kv = match Rows::open_verified(&*env.stores, state, generation) {
        Err(KvError::OldFormat) => {
            tracing::info!("converting the state from an older format");
            migrate_v1::copy(env, state, generation)?
        }
        opened => opened?,
    };
    let raft = load_raft_row(&kv)?;
    Ok(Current { kv, raft })
}

/// Fills a new directory with the rows of a snapshot and makes it durable. The snapshot must pass the check `right`.
pub(super) fn load_generation(
    env: &Environment,
    state: &Path,
    generation: u64,
    path: &Path,
    right: impl FnOnce(&Meta) -> Result<(), StateMachineError>,
) -> Result<Rows, StateMachineError> {
    fill_generation(env, state, generation, |kv| {
        let load = |rows| match kv.commit(rows) {
            MemoryPressure::Room => Ok(()),
            MemoryPressure::Due | MemoryPressure::Full => kv.flush_memory(),
        };
        right(&snapshot::read_rows(&*env.media, path, load)?)
    })
}

pub(super) fn make_current(
    env: &Environment,
    state: &Path,
    kv: &Rows,
) -> Result<(), StateMachineError> {
    let current = state.join("current");
    durable::store_with_spare(&*env.media, &current, &kv.generation())?;
    Ok(())
}

pub(super) fn fill_generation(
    env: &Environment,
    state: &Path,
    generation: u64,
    fill: impl FnOnce(&Rows) -> Result<(), StateMachineError>,
) -> Result<Rows, StateMachineError> {
    let dir = Rows::dir(state, generation);
    let stores = &*env.stores;
    if stores.exists(&dir) {
        stores
            .remove(&dir)
            .map_err(StateMachineError::io("remove", &dir))?;
    }
    let kv = Rows::open(stores, state, generation)?;
    fill(&kv)?;
    kv.flush()?;
    Ok(kv)
}

pub(super) fn rebuild(
    env: &Environment,
    dir: &Path,
    generation: u64,
) -> Result<Current, StateMachineError> {
    let state = dir.join("state");
    let aside = state.join(format!("damaged-{generation:08x}"));
    let damaged = Rows::dir(&state, generation);
    let stores = &*env.stores;
    if stores.exists(&aside) {
        stores
            .remove(&aside)
            .map_err(StateMachineError::io("remove", &aside))?;
    }
    stores
        .rename(&damaged, &aside)
        .map_err(StateMachineError::io("set aside", &damaged))?;
    let next = generation + 1;
    let kv = match snapshot::newest(&*env.media, dir)? {
        Some(path) => load_generation(env, &state, next, &path, |_| Ok(()))?,
        None => Rows::open(stores, &state, next)?,
    };
    make_current(env, &state, &kv)?;
    let raft = load_raft_row(&kv)?;
    Ok(Current { kv, raft })
}

pub(super) fn remove_other_generations(
    env: &Environment,
    state: &Path,
    kv: &Rows,
) -> Result<(), StateMachineError> {
    let names = env
        .stores
        .list(state)
        .map_err(StateMachineError::io("list", state))?;
    for name in names {
        let path = state.join(&name);
        let generation = u64::from_str_radix(&name, 16);
        if name.len() == 8 && generation.is_ok_and(|found| found != kv.generation()) {
            env.stores
                .remove(&path)
                .map_err(StateMachineError::io("remove", &path))?;
        }
    }
    Ok(())
}
