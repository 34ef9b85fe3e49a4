//! The calls on the names of one directory are linearizable.
//!
//! A refusal is right if its reason is true, even if there is another reason too: a kernel looks up one name after the
//! other, and reports the first obstacle.

use super::{SharedRule, SharedViolation, linearize};
use crate::shared::history::{MountAnswer, MountCall, MountOperation, NAMES, NameCall};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum NamedObject {
    #[default]
    Nothing,
    Directory,
    File(u64),
    /// A file whose creation was not answered. The first lookup tells its inode number.
    UnseenFile,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct DirectoryModel([NamedObject; NAMES]);

impl DirectoryModel {
    fn exists(&self, name: usize) -> bool {
        self.0[name] != NamedObject::Nothing
    }

    fn is_directory(&self, name: usize) -> bool {
        self.0[name] == NamedObject::Directory
    }

    fn is_file(&self, name: usize) -> bool {
        self.exists(name) && !self.is_directory(name)
    }

    fn has(&self, inode: u64) -> bool {
        self.0.contains(&NamedObject::File(inode))
    }

    fn with(mut self, name: usize, object: NamedObject) -> Self {
        self.0[name] = object;
        self
    }

    /// Whether the call may be refused with this errno.
    fn refuses(&self, call: NameCall, errno: i32) -> bool {
        use NameCall::{Create, Link, Lookup, Mkdir, Rename, Resolve, Rmdir, Unlink};
        match (errno, call) {
            (
                libc::EEXIST,
                Create(to)
                | Mkdir(to)
                | Link { to, .. }
                | Rename {
                    to, replace: false, ..
                },
            ) => self.exists(to),
            (
                libc::ENOENT,
                Rmdir(from) | Unlink(from) | Lookup(from) | Resolve(from) | Rename { from, .. },
            ) => !self.exists(from),
            (libc::ENOENT, Link { from, inode, .. }) => self.0[from] != NamedObject::File(inode),
            (
                libc::EISDIR,
                Unlink(to)
                | Rename {
                    to, replace: true, ..
                },
            ) => self.is_directory(to),
            (
                libc::ENOTDIR,
                Rmdir(to)
                | Rename {
                    to, replace: true, ..
                },
            ) => self.is_file(to),
            _ => false,
        }
    }

    /// The state after a call that was not refused, or `None` if it cannot have this answer.
    fn after(self, call: NameCall, answer: Option<&MountAnswer>) -> Option<Self> {
        match (call, answer) {
            (NameCall::Create(name), Some(&MountAnswer::File(inode))) => (!self.exists(name)
                && !self.has(inode))
            .then(|| self.with(name, NamedObject::File(inode))),
            (NameCall::Create(name), _) => {
                (!self.exists(name)).then(|| self.with(name, NamedObject::UnseenFile))
            }
            (NameCall::Mkdir(name), _) => {
                (!self.exists(name)).then(|| self.with(name, NamedObject::Directory))
            }
            (NameCall::Rmdir(name), _) => self
                .is_directory(name)
                .then(|| self.with(name, NamedObject::Nothing)),
            (NameCall::Unlink(name), _) => self
                .is_file(name)
                .then(|| self.with(name, NamedObject::Nothing)),
            (NameCall::Lookup(name) | NameCall::Resolve(name), Some(&MountAnswer::File(inode))) => {
                let file = NamedObject::File(inode);
                let is_new = self.0[name] == NamedObject::UnseenFile && !self.has(inode);
                (is_new || self.0[name] == file).then(|| self.with(name, file))
            }
            (NameCall::Lookup(name) | NameCall::Resolve(name), _) => {
                self.is_directory(name).then_some(self)
            }
            (NameCall::Link { inode, to, .. }, _) => (self.has(inode) && !self.exists(to))
                .then(|| self.with(to, NamedObject::File(inode))),
            (NameCall::Rename { from, to, replace }, _) => self.renamed(from, to, replace),
        }
    }

    fn renamed(self, from: usize, to: usize, replace: bool) -> Option<Self> {
        let may_replace = replace && self.is_directory(from) == self.is_directory(to);
        if !self.exists(from) || (self.exists(to) && !may_replace) {
            return None;
        }
        let object = self.0[from];
        // POSIX leaves two names of one file as they are.
        if matches!(object, NamedObject::File(_)) && self.0[to] == object {
            return Some(self);
        }
        Some(self.with(from, NamedObject::Nothing).with(to, object))
    }
}

fn name_call(call: &MountCall) -> NameCall {
    match call.operation {
        MountOperation::Name(_, call) => call,
        other => unreachable!("{other:?} is no call on a directory"),
    }
}

/// The target of a rename that the kernel may have skipped.
///
/// Linux looks up the source and then the target, and reports success at once if both are one inode. That happens if
/// another machine makes the same rename between the two lookups. No filesystem can prevent it.
fn skippable_rename(call: &MountCall, calls: &[&MountCall]) -> Option<usize> {
    let NameCall::Rename {
        to, replace: true, ..
    } = name_call(call)
    else {
        return None;
    };
    let is_rival = |other: &&MountCall| {
        let has_target =
            matches!(name_call(other), NameCall::Rename { to: target, .. } if target == to);
        let is_refused = matches!(other.known(), Some(MountAnswer::Error(_)));
        has_target && !is_refused && other.machine != call.machine && other.overlaps(call)
    };
    calls.iter().any(is_rival).then_some(to)
}

pub(super) fn check(calls: &[&MountCall], through_kernel: bool) -> Result<(), SharedViolation> {
    let mut calls = calls.to_vec();
    calls.retain(|call| {
        call.known().is_some()
            || !matches!(name_call(call), NameCall::Lookup(_) | NameCall::Resolve(_))
    });
    let skippable = |call: &&MountCall| {
        through_kernel
            .then(|| skippable_rename(call, &calls))
            .flatten()
    };
    let skippable: Vec<_> = calls.iter().map(skippable).collect();
    linearize(
        SharedRule::Names,
        &calls,
        |model: &DirectoryModel, index| {
            let call = name_call(calls[index]);
            match calls[index].known() {
                Some(MountAnswer::Error(errno)) => model.refuses(call, *errno).then_some(*model),
                answer => {
                    let skipped = skippable[index].is_some_and(|to| model.exists(to));
                    model.after(call, answer).or(skipped.then_some(*model))
                }
            }
        },
    )
}
