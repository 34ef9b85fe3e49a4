//! Tracks where the kernel has each directory, because other machines move directories without its knowledge.
//!
//! The kernel keeps a directory under one parent only. If a lookup finds it elsewhere, `d_splice_alias` tries once to
//! lock the former parent and the lock of all renames, and fails with ESTALE if either is taken. A rename holds the
//! second lock itself. So a directory that turns up under another parent gets another node id, an *alias*, and the
//! kernel takes it for a new directory.
//!
//! The former node stays usable for the programs that are in it. But the kernel resolves `..` by itself, to the former
//! parent. It only checks the permissions of both directories, one after the other. So a thread that asks for the
//! attributes of a moved directory and then for those of its former parent is following `..`, and gets ESTALE. If the
//! thread has done something else, the kernel's second attempt succeeds.

use qsfs_fs::namespace::Ino;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// A thread that has sent nothing for this long after it has asked about a moved directory is not following `..`.
const STEP_MAX: Duration = Duration::from_secs(60);

/// The number by which the kernel knows an inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct NodeId(pub(super) u64);

impl NodeId {
    pub(super) const fn ino(self) -> Ino {
        Ino(self.0).without_alias()
    }

    pub(super) fn is_alias(self) -> bool {
        self.ino().0 != self.0
    }
}

/// A name in a directory of the kernel.
type Place = (NodeId, Box<[u8]>);

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Node {
    id: NodeId,
    /// The lookups that the kernel has not forgotten.
    lookups: u64,
    /// `None` for a directory that was opened by a file handle.
    place: Option<Place>,
}

/// A node on its way to another process.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SavedNode {
    node: Node,
    /// Whether its place still leads to it.
    is_child: bool,
}

/// The directories that the kernel has in memory, outside of snapshots.
#[derive(Debug, Default)]
pub(super) struct Directories {
    nodes: HashMap<Ino, Vec<Node>>,
    /// The nodes by their places. A rename names only the place.
    children: HashMap<NodeId, HashMap<Box<[u8]>, NodeId>>,
    /// The threads whose last request was for the attributes of a moved directory, each with the former parent.
    climbing: HashMap<u32, (NodeId, Instant)>,
}

impl Directories {
    pub(super) fn save(&self) -> Vec<SavedNode> {
        let save = |node: &Node| SavedNode {
            node: node.clone(),
            is_child: (node.place.as_ref())
                .is_some_and(|(parent, name)| self.child(*parent, name) == Some(node.id)),
        };
        self.nodes.values().flatten().map(save).collect()
    }

    pub(super) fn restore(saved: &[SavedNode]) -> Self {
        let mut known = Self::default();
        for SavedNode { node, is_child } in saved {
            known
                .nodes
                .entry(node.id.ino())
                .or_default()
                .push(node.clone());
            if *is_child {
                known.put(node.id, node.place.clone());
            }
        }
        known
    }

    fn node(&mut self, id: NodeId) -> Option<&mut Node> {
        let nodes = self.nodes.get_mut(&id.ino())?;
        nodes.iter_mut().find(|node| node.id == id)
    }

    /// Counts a lookup that has found a directory, and returns the node id for the kernel.
    pub(super) fn found(&mut self, (parent, name): (NodeId, &[u8]), directory: Ino) -> NodeId {
        let nodes = self.nodes.entry(directory).or_default();
        let fits = |node: &&Node| node.place.as_ref().is_none_or(|place| place.0 == parent);
        let is_free = |id: &NodeId| nodes.iter().all(|node| node.id != *id);
        // Only the kernel's support for file handles looks up `.` and `..`.
        let id = match name {
            b"." => Some(parent),
            b".." => nodes.last().map(|node| node.id),
            _ => nodes.iter().find(fits).map(|node| node.id),
        };
        let id = id
            .or_else(|| directory.aliases().map(|ino| NodeId(ino.0)).find(is_free))
            .unwrap_or(NodeId(directory.0));
        match nodes.iter_mut().find(|node| node.id == id) {
            Some(node) => node.lookups += 1,
            None => nodes.push(Node {
                id,
                lookups: 1,
                place: None,
            }),
        }
        if !matches!(name, b"." | b"..") && self.child(parent, name) != Some(id) {
            self.put(id, Some((parent, name.into())));
        }
        id
    }

    fn child(&self, parent: NodeId, name: &[u8]) -> Option<NodeId> {
        self.children.get(&parent)?.get(name).copied()
    }

    /// Notes that a name does not lead to a directory any more.
    pub(super) fn clear(&mut self, parent: NodeId, name: &[u8]) {
        if let Some(children) = self.children.get_mut(&parent) {
            children.remove(name);
            if children.is_empty() {
                self.children.remove(&parent);
            }
        }
    }

    fn put(&mut self, id: NodeId, place: Option<Place>) {
        let Some(node) = self.node(id) else { return };
        if let Some((parent, name)) = std::mem::replace(&mut node.place, place.clone())
            && self.child(parent, &name) == Some(id)
        {
            self.clear(parent, &name);
        }
        if let Some((parent, name)) = place {
            self.children.entry(parent).or_default().insert(name, id);
        }
    }

    /// Notes a rename that the kernel is about to apply to its own entries.
    pub(super) fn renamed(&mut self, from: Place, to: Place, is_exchange: bool) {
        let (moved, replaced) = (self.child(from.0, &from.1), self.child(to.0, &to.1));
        if let Some(id) = moved {
            self.put(id, Some(to));
        }
        if let Some(id) = replaced.filter(|_| is_exchange) {
            self.put(id, Some(from));
        }
    }

    pub(super) fn forget(&mut self, id: NodeId, lookups: u64) {
        let Some(node) = self.node(id) else { return };
        node.lookups = node.lookups.saturating_sub(lookups);
        if node.lookups > 0 {
            return;
        }
        self.put(id, None);
        let nodes = self.nodes.entry(id.ino()).or_default();
        nodes.retain(|node| node.id != id);
        if nodes.is_empty() {
            self.nodes.remove(&id.ino());
        }
    }

    /// Returns the nodes of a directory.
    pub(super) fn nodes_of(&self, directory: Ino) -> impl Iterator<Item = NodeId> {
        self.nodes
            .get(&directory)
            .into_iter()
            .flatten()
            .map(|node| node.id)
    }

    /// Returns the directory to which the kernel resolves `..`.
    pub(super) fn parent(&mut self, id: NodeId) -> Option<NodeId> {
        Some(self.node(id)?.place.as_ref()?.0)
    }

    /// Notes that a thread has asked for the attributes of a directory that has left this parent.
    pub(super) fn begin_climb(&mut self, thread: u32, former_parent: NodeId) {
        self.climbing
            .retain(|_, (_, since)| since.elapsed() < STEP_MAX);
        self.climbing
            .insert(thread, (former_parent, Instant::now()));
    }

    /// Notes another request of a thread. Returns the directory to which it would be following `..`, if any.
    pub(super) fn end_climb(&mut self, thread: u32) -> Option<NodeId> {
        self.climbing.remove(&thread).map(|(parent, _)| parent)
    }

    /// Whether the kernel must not cache the attributes of this directory. For an alias, it would show the node id as
    /// the inode number.
    pub(super) fn needs_requests(&self, id: NodeId) -> bool {
        let is_climbed_to =
            |(parent, since): &(NodeId, Instant)| *parent == id && since.elapsed() < STEP_MAX;
        id.is_alias() || self.climbing.values().any(is_climbed_to)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(2);
    const B: NodeId = NodeId(3);
    const X: Ino = Ino(9);

    #[test]
    fn a_directory_keeps_its_node_under_each_parent_until_the_kernel_forgets_it() {
        let mut known = Directories::default();
        let first = known.found((A, b"x"), X);
        assert_eq!((first.0, known.found((A, b"renamed"), X)), (X.0, first));
        let alias = known.found((B, b"x"), X);
        assert!(alias.is_alias() && alias.ino() == X);
        assert_eq!(
            (known.parent(first), known.parent(alias)),
            (Some(A), Some(B))
        );
        known.forget(first, 2);
        assert_eq!(known.found((B, b"x"), X), alias);
        assert_eq!(known.found((alias, b"."), X), alias);
        known.forget(alias, 3);
        assert!(known.nodes.is_empty() && known.children.is_empty());
    }

    #[test]
    fn a_rename_on_this_machine_moves_the_nodes() {
        let mut known = Directories::default();
        let (x, y) = (known.found((A, b"x"), X), known.found((B, b"y"), Ino(10)));
        known.renamed((A, b"x"[..].into()), (B, b"y"[..].into()), true);
        assert_eq!((known.parent(x), known.parent(y)), (Some(B), Some(A)));
        let mut known = Directories::restore(&known.save());
        known.renamed((B, b"y"[..].into()), (y, b"z"[..].into()), false);
        assert_eq!(known.found((y, b"z"), X), x);
    }
}
