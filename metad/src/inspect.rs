//! Describes the data directory of a stopped node. Changes nothing, except that the database of the state may compact
//! itself when opened.

use crate::backup;
use crate::durable;
use crate::log::{durable_end, segments};
use crate::node::NodeError;
use crate::node::datadir::DataDir;
use crate::raft::{LogId, Vote};
use crate::state::State;
use crate::state::kv::{Kv, KvError, RowKey, after};
use crate::state::row::PAGE_ROWS;
use crate::state_machine::rows::Rows;
use crate::state_machine::sled_kv::SledStores;
use crate::state_machine::{RAFT_ROW, StateMachineError, load_raft_row, snapshot};
use qsfs_disk::media::{DiskMedia, Media};
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A line of the report: a label and what was found.
pub type Line = (String, String);

fn describe<T: Display, E: Display>(found: Result<Option<T>, E>) -> String {
    match found {
        Ok(Some(found)) => found.to_string(),
        Ok(None) => "none".into(),
        Err(error) => format!("DAMAGED: {error}"),
    }
}

/// Reads log, vote, snapshots and state of a stopped node. Damage to one part is reported in its line, and the other
/// parts are still read.
pub fn inspect(data: &Path) -> Result<Vec<Line>, NodeError> {
    let dir = DataDir::lock_node(data)?;
    let node = dir.node()?;
    let mut lines = vec![
        (
            "node".into(),
            format!("{} (id {}) at {}", node.name, node.id, node.location),
        ),
        ("cluster".into(), node.cluster.to_string()),
        ("address".into(), node.advertise.clone()),
        (
            "peers".into(),
            describe(dir.peers().map(|peers| Some(peers.join(" ")))),
        ),
    ];
    if let Err(error) = dir.load() {
        lines.push(("certificate and keys".into(), format!("DAMAGED: {error}")));
    }
    if dir.is_recovering() {
        let text = "interrupted: finish it with `qsfs metad recover --apply`";
        lines.push(("recovery".into(), text.into()));
    } else if dir.is_renewing() {
        let text = "yes: log and state below are no longer used";
        lines.push(("being renewed".into(), text.into()));
    }
    let log = data.join("log");
    let vote = durable::load::<Vote>(&DiskMedia, &log.join("vote"));
    lines.push(("vote".into(), describe(vote)));
    let purged = durable::load::<LogId>(&DiskMedia, &log.join("purged"));
    lines.push(("log cut up to".into(), describe(purged)));
    let reached = durable_end::load(&DiskMedia, &log);
    let agreed = reached.as_ref().map(|note| note.committed);
    let agreed = agreed.map_err(ToString::to_string);
    lines.push(("log agreed on".into(), describe(agreed)));
    let reached = reached.map(|note| note.newest);
    lines.push(("log reached".into(), describe(reached)));
    let media: Arc<dyn Media> = Arc::new(DiskMedia);
    match segments::inspect(&media, &log) {
        Ok(found) => {
            let named = found.into_iter();
            lines.extend(named.map(|(path, found)| (file_label("segment", &path), found)));
        }
        Err(error) => lines.push(("log".into(), format!("DAMAGED: {error}"))),
    }
    lines.extend(files(
        "snapshot",
        snapshot::finished(&DiskMedia, data),
        describe_snapshot,
    ));
    match state(data) {
        Ok(found) => lines.extend(found),
        Err(error) => lines.push(("state".into(), format!("DAMAGED: {error}"))),
    }
    lines.extend(files("backup", backup::kept(data), |path| {
        let facts = backup::verify(path)?;
        Ok(format!(
            "whole: {} rows up to {}",
            facts.rows, facts.applied
        ))
    }));
    lines.extend(files(
        "differential backup",
        backup::kept_changes(data),
        describe_snapshot,
    ));
    Ok(lines)
}

fn file_label(what: &str, path: &Path) -> String {
    let name = path.file_name().unwrap_or_default();
    format!("{what} {}", name.to_string_lossy())
}

/// One line per file, or one with the error if the files cannot be listed.
fn files<E: Display>(
    what: &str,
    listed: Result<Vec<PathBuf>, E>,
    read: impl Fn(&Path) -> Result<String, NodeError>,
) -> Vec<Line> {
    let damaged = |error: &dyn Display| format!("DAMAGED: {error}");
    match listed {
        Ok(paths) => paths
            .iter()
            .map(|path| {
                let found = read(path).unwrap_or_else(|error| damaged(&error));
                (file_label(what, path), found)
            })
            .collect(),
        Err(error) => vec![(format!("{what}s"), damaged(&error))],
    }
}

/// Verifies a snapshot and describes its content.
fn describe_snapshot(path: &Path) -> Result<String, NodeError> {
    let mut rows = 0;
    let meta = snapshot::read_rows(&DiskMedia, path, |batch| {
        rows += batch.len();
        Ok(())
    })?;
    Ok(format!(
        "whole: {rows} rows up to {}",
        or_none(meta.last_log_id)
    ))
}

fn or_none(id: Option<LogId>) -> String {
    id.map_or("none".into(), |id| id.to_string())
}

fn state(data: &Path) -> Result<Vec<Line>, StateMachineError> {
    let dir = data.join("state");
    if !dir.exists() {
        return Ok(vec![("state".into(), "none".into())]);
    }
    let generation: u64 = durable::load(&DiskMedia, &dir.join("current"))?.unwrap_or(0);
    let kv = Rows::open_verified(&SledStores, &dir, generation)?;
    let raft = load_raft_row(&kv)?;
    let state = State::new(&kv);
    let voters: Vec<_> = raft.membership.membership().voter_ids().collect();
    let applied = raft.applied.map_or(0, |id| id.index);
    let text = format!(
        "whole: applied up to {}, voters {voters:?}, {} volumes, {} backends, {} metads (the log may hold newer \
         entries)",
        or_none(raft.applied),
        state.volumes()?.len(),
        state.backends()?.len(),
        state.members()?.len(),
    );
    let hash = format!("{} after entry {applied}", hash(&kv)?);
    Ok(vec![("state".into(), text), ("state hash".into(), hash)])
}

/// Hash of all rows except Raft's own. It is the same on all nodes that have applied the same entries.
fn hash(kv: &Rows) -> Result<blake3::Hash, KvError> {
    let mut hasher = blake3::Hasher::new();
    let mut from = RowKey::new();
    loop {
        let page = kv.range(&from, RAFT_ROW, PAGE_ROWS)?;
        for (key, value) in &page {
            for part in [key.as_slice(), value] {
                hasher.update(&(part.len() as u64).to_le_bytes());
                hasher.update(part);
            }
        }
        match page.last() {
            Some((last, _)) if page.len() == PAGE_ROWS => from = after(last),
            _ => return Ok(hasher.finalize()),
        }
    }
}
