//! Compares the filesystem with a simple model, including crashes: after any prefix of the journal, both must have the
//! same state.
#![expect(clippy::unwrap_used, reason = "tests")]

mod following;
mod holes;
mod joins;
mod long_cuts;
mod losses;
mod lost;
mod model;
mod owned_trees;
mod paths;
mod quotas;
mod scenarios;
mod snapshot_search;
mod snapshot_space;
mod snapshots;
mod tree_reads;
mod undo;
mod unnamed;

use super::snapshots::SNAPSHOTS_NAME;
use super::testing::{MemoryStore, at, replayed, scratch};
use super::{AttributeChange, FileSystem, FileSystemOptions, FsError, NewMode, Relocation};
use crate::errno::errno;
use crate::namespace::copies::{PlannedCopy, References};
use crate::namespace::{FileRange, Ino, Namespace, Owner, RenameMode, XattrMode};
use model::{Acl, Model, Node};
use nix_030::errno::Errno;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt::Write as _;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

/// One step. Its numbers are indexes into the files that exist at that moment, so that most steps apply to one.
#[derive(Debug, Clone)]
enum Step {
    Create(usize, usize),
    Mkdir(usize, usize),
    Symlink(usize, usize),
    Mknod(usize, usize),
    Link(usize, usize, usize),
    Unlink(usize, usize),
    Rmdir(usize, usize),
    Rename((usize, usize), (usize, usize), RenameMode, bool),
    Write(usize, u64, usize, u8),
    Truncate(usize, u64),
    Fallocate(usize, u64, u64, i32),
    SetXattr(usize, usize, u8, XattrMode),
    RemoveXattr(usize, usize),
    Chmod(usize, u32),
    Copy((usize, u64), (usize, u64), u64),
    SetFlags(usize, u32),
    SetAcl(usize, Acl, bool),
    RemoveAcl(usize, bool),
    Open(usize),
    Close(usize),
    Flush,
    Checkpoint,
    /// Plans a compaction of every n-th datafile.
    PlanCompaction(u64),
    /// Carries out the planned compaction, although files may have changed since.
    Compact,
    /// Copies the extents of a file next to each other, and joins them.
    Join(usize),
    Snapshot(u8),
    RemoveSnapshot(u8),
    /// Removes what only removed snapshots needed.
    Prune,
    /// Returns to a snapshot after all files were closed.
    Restore(u8),
}

const NAMES: [&[u8]; 6] = [b"a", b"b", b"c", b"\xff\xfe", "é".as_bytes(), b"a b\n"];

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let index = 0..12usize;
    let name = 0..NAMES.len();
    let place = (0..6usize, name.clone());
    let offset = prop_oneof![0..200u64, 0..9000u64, Just(1 << 40)];
    let length = prop_oneof![1..100usize, 1..5000usize];
    let rename = prop_oneof![
        3 => Just(RenameMode::Replace),
        1 => Just(RenameMode::NoReplace),
        1 => Just(RenameMode::Exchange)
    ];
    let xattr = prop_oneof![
        Just(XattrMode::Any),
        Just(XattrMode::Create),
        Just(XattrMode::Replace)
    ];
    let falloc = prop_oneof![
        Just(0),
        Just(libc::FALLOC_FL_KEEP_SIZE),
        Just(libc::FALLOC_FL_KEEP_SIZE | libc::FALLOC_FL_PUNCH_HOLE),
        Just(libc::FALLOC_FL_ZERO_RANGE),
    ];
    // None, immutable, append-only, no dump.
    let flags = prop_oneof![4 => Just(0), 1 => Just(0x10), 1 => Just(0x20), 1 => Just(0x40)];
    let step = prop_oneof![
        5 => place.clone().prop_map(|(d, n)| Step::Create(d, n)),
        3 => place.clone().prop_map(|(d, n)| Step::Mkdir(d, n)),
        1 => place.clone().prop_map(|(d, n)| Step::Symlink(d, n)),
        1 => place.clone().prop_map(|(d, n)| Step::Mknod(d, n)),
        2 => (index.clone(), place.clone()).prop_map(|(i, (d, n))| Step::Link(i, d, n)),
        3 => place.clone().prop_map(|(d, n)| Step::Unlink(d, n)),
        1 => place.clone().prop_map(|(d, n)| Step::Rmdir(d, n)),
        4 => (place.clone(), place, rename, prop::bool::weighted(0.2))
            .prop_map(|(a, b, mode, whiteout)| Step::Rename(a, b, mode, whiteout)),
        3 => ((index.clone(), offset.clone()), (index.clone(), offset.clone()), 1..9000u64)
            .prop_map(|(from, to, length)| Step::Copy(from, to, length)),
        1 => (index.clone(), flags).prop_map(|(i, flags)| Step::SetFlags(i, flags)),
        2 => (index.clone(), prop::array::uniform5(0..8u16), any::<bool>())
            .prop_map(|(i, acl, default)| Step::SetAcl(i, acl, default)),
        1 => (index.clone(), any::<bool>()).prop_map(|(i, default)| Step::RemoveAcl(i, default)),
        8 => (index.clone(), offset.clone(), length, any::<u8>())
            .prop_map(|(i, o, l, b)| Step::Write(i, o, l, b)),
        2 => (index.clone(), offset.clone()).prop_map(|(i, o)| Step::Truncate(i, o)),
        3 => (index.clone(), offset.clone(), 1..6000u64, falloc)
            .prop_map(|(i, o, l, m)| Step::Fallocate(i, o, l, m)),
        1 => (index.clone(), name.clone(), any::<u8>(), xattr)
            .prop_map(|(i, n, v, m)| Step::SetXattr(i, n, v, m)),
        1 => (index.clone(), name).prop_map(|(i, n)| Step::RemoveXattr(i, n)),
        1 => (index.clone(), 0..0o7777u32).prop_map(|(i, m)| Step::Chmod(i, m)),
        3 => index.clone().prop_map(Step::Open),
        2 => index.prop_map(Step::Close),
        1 => Just(Step::Flush),
        1 => Just(Step::Checkpoint),
        3 => (1..4u64).prop_map(Step::PlanCompaction),
        3 => Just(Step::Compact),
        2 => (0..12usize).prop_map(Step::Join),
        3 => (0..4u8).prop_map(Step::Snapshot),
        1 => (0..4u8).prop_map(Step::RemoveSnapshot),
        1 => Just(Step::Prune),
        1 => (0..4u8).prop_map(Step::Restore),
    ];
    prop::collection::vec(step, 1..80)
}

fn code<T>(outcome: Result<T, FsError>) -> Result<T, Errno> {
    outcome.map_err(|error| errno(&error))
}

struct Run {
    filesystem: Arc<FileSystem>,
    store: Arc<MemoryStore>,
    model: Model,
    /// Open files, by the inode numbers of the model, which are the same as ours.
    open: Vec<u64>,
    clock: i64,
    /// Length of the journal and state of the model after every step.
    history: Vec<(usize, String)>,
    checkpoint: Option<Vec<Vec<u8>>>,
    /// What the next compaction copies, and the journal's length when it was planned.
    copies: (Vec<PlannedCopy>, usize),
    /// The model when each snapshot was made.
    snapshots: BTreeMap<u8, Model>,
}

fn filesystem(namespace: Namespace, store: &Arc<MemoryStore>, read_only: bool) -> FileSystem {
    let options = FileSystemOptions {
        read_only,
        control_socket: None,
        hide_snapshots: false,
    };
    FileSystem::new(Arc::new(namespace), Arc::clone(store) as _, options, at(1)).unwrap()
}

impl Run {
    fn new(dir: &Path) -> Self {
        let store = Arc::new(MemoryStore::new(8000));
        let filesystem = Arc::new(filesystem(Namespace::open(dir).unwrap(), &store, false));
        let model = Model::new();
        let history = vec![(store.journal().len(), model.dump())];
        Self {
            filesystem,
            store,
            model,
            open: Vec::new(),
            clock: 10,
            history,
            checkpoint: None,
            copies: (Vec::new(), 0),
            snapshots: BTreeMap::new(),
        }
    }

    fn directory(&self, index: usize) -> u64 {
        let all = self
            .model
            .numbers(|node| matches!(node, Node::Directory { .. }));
        all[index % all.len()]
    }

    fn other(&self, index: usize) -> Option<u64> {
        let all = self
            .model
            .numbers(|node| !matches!(node, Node::Directory { .. }));
        (!all.is_empty()).then(|| all[index % all.len()])
    }

    fn any(&self, index: usize) -> u64 {
        let all = self.model.numbers(|_| true);
        all[index % all.len()]
    }

    fn step(&mut self, step: &Step) {
        self.clock += 1;
        match step {
            Step::Create(..) | Step::Mkdir(..) | Step::Symlink(..) | Step::Mknod(..) => {
                self.make(step);
            }
            Step::Link(..) | Step::Unlink(..) | Step::Rmdir(..) | Step::Rename(..) => {
                self.rename_and_remove(step);
            }
            Step::Write(..) | Step::Truncate(..) | Step::Fallocate(..) => self.contents(step),
            Step::Copy(from, to, length) => self.copy(*from, *to, *length),
            Step::SetXattr(..)
            | Step::RemoveXattr(..)
            | Step::Chmod(..)
            | Step::SetFlags(..)
            | Step::SetAcl(..)
            | Step::RemoveAcl(..) => self.attributes(step),
            Step::Open(index) => {
                if let Some(ino) = self.other(*index) {
                    self.filesystem.open(Ino(ino)).unwrap();
                    self.model.open(ino);
                    self.open.push(ino);
                }
            }
            Step::Close(index) => {
                if !self.open.is_empty() {
                    let ino = self.open.swap_remove(index % self.open.len());
                    self.filesystem
                        .release(Ino(ino), at(self.clock).now)
                        .unwrap();
                    self.model.close(ino);
                }
            }
            Step::Flush => self.filesystem.namespace().flush().unwrap(),
            Step::Checkpoint => {
                let dump = self.filesystem.namespace().dump().unwrap();
                self.checkpoint = Some(dump.map(Result::unwrap).collect());
            }
            Step::PlanCompaction(part) => self.plan_compaction(*part),
            Step::Compact => self.compact(),
            Step::Join(index) => self.join(*index),
            Step::Snapshot(name) => {
                let made = code(self.filesystem.create_snapshot(
                    &[b'0' + name],
                    false,
                    at(self.clock).now,
                ));
                match self.snapshots.entry(*name) {
                    Entry::Occupied(_) => assert_eq!(made, Err(Errno::EEXIST)),
                    Entry::Vacant(entry) => {
                        assert!(made.is_ok(), "{made:?}");
                        entry.insert(self.model.clone());
                    }
                }
            }
            Step::RemoveSnapshot(name) => {
                let removed = self
                    .filesystem
                    .remove_snapshot(&[b'0' + name], at(self.clock).now);
                let known = self.snapshots.remove(name);
                assert_eq!(code(removed), known.map(|_| ()).ok_or(Errno::ENOENT));
            }
            Step::Restore(name) => {
                if let Some(model) = self.snapshots.get(name).cloned() {
                    self.restore(*name, model);
                }
            }
            Step::Prune => {
                let pruned = self
                    .filesystem
                    .prune_snapshots(at(self.clock).now, &|| false);
                pruned.unwrap();
            }
        }
        self.history
            .push((self.store.journal().len(), self.model.dump()));
    }

    fn restore(&mut self, name: u8, model: Model) {
        let now = at(self.clock).now;
        for ino in std::mem::take(&mut self.open) {
            self.filesystem.release(Ino(ino), now).unwrap();
            self.model.close(ino);
        }
        let before = (4..)
            .find(|name| !self.snapshots.contains_key(name))
            .unwrap();
        self.snapshots.insert(before, self.model.clone());
        // The first record makes the snapshot and changes no file.
        let begin = self.store.journal().len() + 1;
        self.history.push((begin, self.model.dump()));
        let made = self
            .filesystem
            .create_snapshot(&[b'0' + before], false, now);
        made.unwrap();
        let restored = self.filesystem.restore_snapshot(&[b'0' + name], now);
        restored.unwrap();
        self.model.return_to(model);
    }

    fn plan_compaction(&mut self, part: u64) {
        let namespace = self.filesystem.namespace();
        let mut datafiles = namespace.live_datafiles().unwrap();
        datafiles.retain(|(id, _)| id.0 % part == 0);
        let mut references = References::to(datafiles.into_iter().map(|(id, _)| id).collect());
        let scanned = namespace.references(&mut |owner, extent| {
            references.add(owner, extent);
            ControlFlow::Continue(())
        });
        assert!(scanned.unwrap().is_some());
        self.copies = (references.into_copies(), self.store.journal().len());
    }

    fn compact(&mut self) {
        let (copies, planned_at) = std::mem::take(&mut self.copies);
        let mut relocation = Relocation::default();
        for copy in &copies {
            let extent = self.store.copy(copy.datafile, copy.offset, copy.bytes);
            relocation.add((copy.datafile, copy.offset), extent, &copy.owners);
        }
        let unchanged = self.store.journal().len() == planned_at;
        self.filesystem
            .relocate(relocation, at(self.clock).now)
            .unwrap();
        for copy in copies.iter().filter(|_| unchanged) {
            let live = self.filesystem.namespace().live_bytes(copy.datafile);
            assert_eq!(live.unwrap(), 0, "{} is still used", copy.datafile);
        }
    }

    fn join(&mut self, index: usize) {
        let Some(ino) = self.other(index).map(Ino) else {
            return;
        };
        let now = at(self.clock).now;
        let extents = self.filesystem.namespace().extents_of(ino).unwrap();
        let mut relocation = Relocation::default();
        for (extent, copy) in extents.iter().zip(self.store.copy_together(&extents)) {
            let owner = Owner::File(FileRange {
                ino,
                offset: extent.start,
                bytes: extent.bytes,
            });
            relocation.add((extent.datafile, extent.offset), copy, &[owner]);
        }
        self.filesystem.relocate(relocation, now).unwrap();
        self.history
            .push((self.store.journal().len(), self.model.dump()));
        let whole = FileRange {
            ino,
            offset: 0,
            bytes: u64::MAX,
        };
        self.filesystem.join_extents(whole, now).unwrap();
    }

    fn make(&mut self, step: &Step) {
        let fs = Arc::clone(&self.filesystem);
        let caller = at(self.clock);
        let (directory, name, node) = match *step {
            Step::Create(d, n) => (d, n, Node::file()),
            Step::Mkdir(d, n) => (d, n, Node::directory()),
            Step::Symlink(d, n) => (d, n, Node::Symlink(NAMES[n].to_vec())),
            Step::Mknod(d, n) => (d, n, Node::Fifo),
            _ => unreachable!("made by this"),
        };
        let parent = self.directory(directory);
        let name = NAMES[name];
        let asked = |mode| NewMode { mode, umask: 0o022 };
        let dir = Ino(parent);
        let made = code(match &node {
            Node::File(_) => fs.create(dir, name, asked(0o666), caller),
            Node::Directory { .. } => fs.mkdir(dir, name, asked(0o777), caller),
            Node::Symlink(target) => fs.symlink(dir, name, target, caller),
            Node::Fifo => fs.mknod(dir, name, asked(libc::S_IFIFO | 0o660), 0, caller),
            Node::Whiteout => unreachable!("left by renames"),
        })
        .map(|attributes| attributes.ino.0);
        let is_file = matches!(node, Node::File(_));
        assert_eq!(made, self.model.make(parent, name, node), "{step:?}");
        if let (true, Ok(ino)) = (is_file, made) {
            self.model.open(ino);
            self.open.push(ino);
        }
    }

    fn rename_and_remove(&mut self, step: &Step) {
        let fs = Arc::clone(&self.filesystem);
        let caller = at(self.clock);
        match *step {
            Step::Link(file, d, n) => {
                if let Some(ino) = self.other(file) {
                    let parent = self.directory(d);
                    let linked = code(fs.link(Ino(ino), Ino(parent), NAMES[n], caller));
                    let expected = self.model.link(ino, parent, NAMES[n]);
                    assert_eq!(linked.map(|_| ()), expected, "{step:?}");
                }
            }
            Step::Unlink(d, n) => {
                let parent = self.directory(d);
                let outcome = code(fs.unlink(Ino(parent), NAMES[n], caller));
                assert_eq!(outcome, self.model.unlink(parent, NAMES[n]), "{step:?}");
            }
            Step::Rmdir(d, n) => {
                let parent = self.directory(d);
                let outcome = code(fs.rmdir(Ino(parent), NAMES[n], caller));
                assert_eq!(outcome, self.model.rmdir(parent, NAMES[n]), "{step:?}");
            }
            Step::Rename((d1, n1), (d2, n2), mode, whiteout) => {
                let from = (self.directory(d1), NAMES[n1]);
                let to = (self.directory(d2), NAMES[n2]);
                let whiteout = whiteout && mode != RenameMode::Exchange;
                let old = (Ino(from.0), from.1);
                let new = (Ino(to.0), to.1);
                let outcome = if whiteout {
                    fs.rename_whiteout(old, new, mode, caller)
                } else {
                    fs.rename(old, new, mode, caller)
                };
                let expected = self.model.rename(from, to, mode, whiteout);
                assert_eq!(code(outcome), expected, "{step:?}");
            }
            _ => unreachable!("renamed by this"),
        }
    }

    fn contents(&mut self, step: &Step) {
        let fs = Arc::clone(&self.filesystem);
        let caller = at(self.clock);
        let (Step::Write(index, ..) | Step::Truncate(index, ..) | Step::Fallocate(index, ..)) =
            *step
        else {
            unreachable!("contents change by this")
        };
        let Some(ino) = self.other(index) else {
            return;
        };
        let (outcome, expected) = match *step {
            Step::Write(_, offset, length, byte) => (
                fs.write(Ino(ino), offset, &vec![byte; length], true, caller)
                    .map(|_| ()),
                self.model.write(ino, offset, length, byte),
            ),
            Step::Truncate(_, size) => {
                let change = AttributeChange {
                    size: Some(size),
                    ..AttributeChange::default()
                };
                (
                    fs.setattr(Ino(ino), change, caller).map(|_| ()),
                    self.model.truncate(ino, size),
                )
            }
            Step::Fallocate(_, offset, length, mode) => (
                fs.fallocate(Ino(ino), offset, length, mode, true, caller),
                self.model.fallocate(ino, offset, length, mode),
            ),
            _ => unreachable!("checked above"),
        };
        assert_eq!(code(outcome), expected, "{step:?}");
    }

    fn copy(&mut self, from: (usize, u64), to: (usize, u64), length: u64) {
        let (Some(source), Some(target)) = (self.other(from.0), self.other(to.0)) else {
            return;
        };
        let from = (source, from.1);
        let to = (target, to.1);
        let caller = at(self.clock);
        let outcome = code(self.filesystem.copy_range(
            (Ino(from.0), from.1),
            (Ino(to.0), to.1),
            length,
            true,
            caller,
        ));
        let expected = self.model.copy(from, to, length);
        assert_eq!(outcome, expected, "copy {length} from {from:?} to {to:?}");
    }

    fn attributes(&mut self, step: &Step) {
        let fs = Arc::clone(&self.filesystem);
        let caller = at(self.clock);
        let xattr = |name: usize| [b"user.", NAMES[name]].concat();
        let (outcome, expected) = match *step {
            Step::SetXattr(index, name, value, mode) => {
                let ino = self.any(index);
                let value = vec![value; usize::from(value)];
                (
                    fs.setxattr(Ino(ino), &xattr(name), &value, mode, caller),
                    self.model.set_xattr(ino, &xattr(name), &value, mode),
                )
            }
            Step::RemoveXattr(index, name) => {
                let ino = self.any(index);
                (
                    fs.removexattr(Ino(ino), &xattr(name), caller),
                    self.model.remove_xattr(ino, &xattr(name)),
                )
            }
            Step::Chmod(index, mode) => {
                let ino = self.any(index);
                let change = AttributeChange {
                    mode: Some(mode),
                    ..AttributeChange::default()
                };
                (
                    fs.setattr(Ino(ino), change, caller).map(|_| ()),
                    self.model.chmod(ino, mode),
                )
            }
            Step::SetFlags(index, flags) => {
                let ino = self.any(index);
                (
                    fs.set_flags(Ino(ino), flags, caller),
                    self.model.set_flags(ino, flags),
                )
            }
            Step::SetAcl(index, acl, default) => {
                let ino = self.any(index);
                let value = acl_value(acl);
                (
                    fs.setxattr(Ino(ino), acl_name(default), &value, XattrMode::Any, caller),
                    self.model.set_acl(ino, acl, default),
                )
            }
            Step::RemoveAcl(index, default) => {
                let ino = self.any(index);
                (
                    fs.removexattr(Ino(ino), acl_name(default), caller),
                    self.model.remove_acl(ino, default),
                )
            }
            _ => unreachable!("attributes change by this"),
        };
        assert_eq!(code(outcome), expected, "{step:?}");
    }
}

fn acl_name(default: bool) -> &'static [u8] {
    if default {
        b"system.posix_acl_default"
    } else {
        b"system.posix_acl_access"
    }
}

/// Encodes an ACL as the kernel does: version, then tag, permissions and id of each entry.
fn acl_value(acl: Acl) -> Vec<u8> {
    let nobody = u32::MAX;
    let ids = [
        (1u16, nobody),
        (2, 1000),
        (4, nobody),
        (16, nobody),
        (32, nobody),
    ];
    let mut value = 2u32.to_le_bytes().to_vec();
    for ((tag, id), permissions) in ids.into_iter().zip(acl) {
        value.extend_from_slice(&tag.to_le_bytes());
        value.extend_from_slice(&permissions.to_le_bytes());
        value.extend_from_slice(&id.to_le_bytes());
    }
    value
}

/// The tree as text, with contents as runs of equal bytes.
fn dump(fs: &Arc<FileSystem>) -> String {
    dump_from(fs, Ino::ROOT)
}

fn dump_from(fs: &Arc<FileSystem>, root: Ino) -> String {
    let mut text = String::new();
    let mut seen = BTreeMap::new();
    walk(fs, root, "", &mut seen, &mut text);
    text
}

/// Checks that every snapshot shows what there was when it was made.
fn check_snapshots(fs: &Arc<FileSystem>, expected: &BTreeMap<u8, Model>) {
    let list = fs.lookup(Ino::ROOT, SNAPSHOTS_NAME).unwrap().unwrap();
    assert_eq!(fs.snapshots().unwrap().len(), expected.len());
    for (name, state) in expected {
        let root = fs.lookup(list.ino, &[b'0' + name]).unwrap().unwrap();
        assert_eq!(dump_from(fs, root.ino), state.dump(), "snapshot {name}");
    }
}

fn walk(
    fs: &Arc<FileSystem>,
    ino: Ino,
    path: &str,
    seen: &mut BTreeMap<Ino, ()>,
    text: &mut String,
) {
    let attributes = fs.getattr(ino).unwrap();
    let _ = write!(
        text,
        "{path} #{} mode {:o} links {}",
        ino.today().0,
        attributes.mode,
        attributes.nlink
    );
    if attributes.flags != 0 {
        let _ = write!(text, " flags {:x}", attributes.flags);
    }
    for name in fs.listxattr(ino).unwrap().split(|&byte| byte == 0) {
        if name.starts_with(b"system.") {
            let value = fs.getxattr(ino, name).unwrap();
            let permissions = value[4..].chunks(8).map(|entry| u16::from(entry[2]));
            let acl: Acl = permissions.collect::<Vec<_>>().try_into().unwrap();
            assert_eq!(acl_value(acl), value);
            let _ = write!(text, " acl {acl:?}");
        } else if !name.is_empty() {
            let value = fs.getxattr(ino, name).unwrap();
            let _ = write!(
                text,
                " {}={}x{:?}",
                name.escape_ascii(),
                value.len(),
                value.first()
            );
        }
    }
    match attributes.kind() {
        libc::S_IFDIR => {
            text.push('\n');
            let mut entries = BTreeMap::new();
            let handle = fs.opendir(ino).unwrap();
            let mut offset = 0;
            // Only two entries per page, so that a listing continues after every entry.
            loop {
                let mut page = 0;
                fs.readdir(ino, handle, offset, true, &mut |line| {
                    if page == 2 {
                        return ControlFlow::Break(());
                    }
                    page += 1;
                    offset = line.entry.cookie;
                    if let Some(found) = line.attributes {
                        assert_eq!((found.ino, found.kind()), (line.entry.ino, line.entry.kind));
                        assert!(entries.insert(line.entry.name, found.ino).is_none());
                    }
                    ControlFlow::Continue(())
                })
                .unwrap();
                if page == 0 {
                    break;
                }
            }
            fs.releasedir(handle);
            for (name, child) in entries {
                let found = fs.lookup(ino, &name).unwrap().unwrap();
                assert_eq!(found.ino, child);
                let path = format!("{path}/{}", name.escape_ascii());
                walk(fs, child, &path, seen, text);
            }
        }
        libc::S_IFLNK => {
            let _ = writeln!(text, " -> {}", fs.readlink(ino).unwrap().escape_ascii());
        }
        libc::S_IFREG => {
            let _ = writeln!(
                text,
                " size {}: {}",
                attributes.size,
                contents(fs, ino, attributes.size)
            );
            if seen.insert(ino, ()).is_none() {
                let extents = fs.namespace().extents_of(ino).unwrap();
                let allocated: u64 = extents.iter().map(|extent| extent.bytes).sum();
                assert_eq!(allocated, attributes.allocated, "allocated bytes of {path}");
                for pair in extents.windows(2) {
                    assert!(pair[0].end() <= pair[1].start, "extents of {path} overlap");
                }
                assert!(
                    extents
                        .last()
                        .is_none_or(|last| last.end() <= attributes.size)
                );
            }
        }
        _ => text.push('\n'),
    }
}

/// Runs of equal non-zero bytes. Holes must read as zeroes, which is checked near their edges.
fn contents(fs: &Arc<FileSystem>, ino: Ino, size: u64) -> String {
    let mut runs = model::Runs::default();
    let mut at = 0;
    while at < size {
        let Ok(data) = fs.seek_exact(ino, at, super::Seek::Data) else {
            break;
        };
        let hole = fs.seek_exact(ino, data, super::Seek::Hole).unwrap();
        assert!(data >= at && hole > data && hole <= size);
        let start = data.saturating_sub(3);
        let mut buffer = vec![0xaa; usize::try_from(hole + 3 - start).unwrap()];
        let read = fs.read(ino, start, &mut buffer).unwrap();
        assert!(read.missing.is_empty());
        assert_eq!(read.bytes as u64, (hole + 3).min(size) - start);
        for (index, &byte) in buffer[..read.bytes].iter().enumerate() {
            let place = start + index as u64;
            if (data..hole).contains(&place) {
                runs.push(place, byte);
            } else if place >= hole || place >= at {
                assert!(
                    byte == 0 || place < at || place >= hole,
                    "a hole reads as {byte}"
                );
            }
        }
        at = hole;
    }
    runs.to_string()
}

/// Every row, to compare two namespaces completely.
fn rows(namespace: &Namespace) -> Vec<u8> {
    namespace
        .dump()
        .unwrap()
        .flat_map(|batch| batch.unwrap()[1..].to_vec())
        .collect()
}

/// Checks that the live bytes of datafiles equal the sum of all extents of files and snapshots.
fn check_live_bytes(namespace: &Namespace) {
    let mut expected = BTreeMap::new();
    let counted = namespace.references(&mut |_, extent| {
        *expected.entry(extent.datafile).or_insert(0) += extent.bytes;
        ControlFlow::Continue(())
    });
    let mut counted = counted.unwrap().unwrap();
    counted.retain(|_, live| *live > 0);
    assert_eq!(counted, expected);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, ..ProptestConfig::default() })]

    #[test]
    fn every_prefix_of_the_journal_is_the_model_at_that_point(steps in steps(), cut in 0..1000usize) {
        let dir = scratch();
        let mut run = Run::new(&dir.path().join("live"));
        for step in &steps {
            run.step(step);
        }
        let live = dump(&run.filesystem);
        prop_assert_eq!(&live, &run.model.dump());
        check_live_bytes(run.filesystem.namespace());
        check_snapshots(&run.filesystem, &run.snapshots);
        let journal = run.store.journal();

        // After a crash at any record, the state must match the model, without files that were open and unlinked.
        let cut = cut % (journal.len() + 1);
        let namespace = replayed(&dir.path().join("cut"), &journal[..cut]);
        // An interrupted return to a snapshot is finished first.
        let read_only = !namespace.is_restoring().unwrap();
        let restarted = filesystem(namespace, &run.store, read_only);
        let expected = if cut == 0 {
            Model::unfounded().dump()
        } else {
            run.history.iter().find(|(length, _)| *length >= cut).unwrap().1.clone()
        };
        prop_assert_eq!(dump(&Arc::new(restarted)), expected);

        // Loading a checkpoint and replaying later records, and some earlier ones, must produce identical rows.
        let other = Namespace::open(&dir.path().join("loaded")).unwrap();
        if let Some(batches) = &run.checkpoint {
            let mut loader = other.load().unwrap();
            for batch in batches {
                loader.rows(batch).unwrap();
            }
            loader.finish().unwrap();
        }
        for record in &journal {
            other.replay(record).unwrap();
        }
        prop_assert_eq!(rows(&other), rows(run.filesystem.namespace()));

        // The next writer removes files that were unlinked while open.
        let sweeper = filesystem(other, &run.store, false);
        prop_assert!(sweeper.namespace().orphans().unwrap().is_empty());
        check_live_bytes(sweeper.namespace());
        let sweeper = Arc::new(sweeper);
        prop_assert_eq!(dump(&sweeper), live);
        check_snapshots(&sweeper, &run.snapshots);
    }
}
