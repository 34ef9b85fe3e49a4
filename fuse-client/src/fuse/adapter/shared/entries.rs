//! Answers the requests for names and attributes, with the node ids and the lifetimes that [`Directories`] needs.

use super::Shared;
use super::directories::NodeId;
use crate::fuse::FOLLOWER_TTL;
use crate::fuse::adapter::GENERATION;
use crate::fuse::adapter::kind::{MountKind as _, Name};
use crate::fuse::adapter::serving::Outcome;
use fuser::{FileAttr, INodeNo, ReplyEntry};
use qsfs_fs::namespace::{Attributes, Ino};
use qsfs_shared::SharedError;
use std::time::Duration;

/// How long the kernel of a leader with `leader_async` may cache the name of a directory. That saves a busy program a
/// request for each component of its paths.
const DIRECTORY_NAME_TTL: Duration = Duration::from_millis(20);

impl Shared {
    /// Returns the parent under which the kernel has this directory, if another machine has moved it from there.
    pub(super) fn former_parent(&self, node: NodeId) -> Option<NodeId> {
        let known = self.directories.lock().parent(node)?;
        let filesystem = self.mount.filesystem_of(node.ino())?;
        let present = filesystem.namespace().parent(node.ino()).ok()??;
        (present != known.ino()).then_some(known)
    }

    /// Fails if a thread asks for the attributes of this node because `..` has led it to the wrong directory.
    pub(super) fn check_climb(&self, thread: u32, node: NodeId) -> Outcome<()> {
        const STALE: Outcome<()> = Err(SharedError::Refused(libc::ESTALE));
        if self.directories.lock().end_climb(thread) == Some(node) {
            return STALE;
        }
        match self.former_parent(node) {
            None => Ok(()),
            // The requests of hidden threads cannot be told apart.
            Some(_) if thread == 0 => STALE,
            Some(parent) => {
                self.directories.lock().begin_climb(thread, parent);
                self.drop_attributes(parent);
                Ok(())
            }
        }
    }

    /// Makes the kernel ask for the attributes of a node again. This waits for no lock that a request could hold.
    pub(super) fn drop_attributes(&self, node: NodeId) {
        if let Some(kernel) = self.parts.notifier.get() {
            // The kernel may have forgotten the node.
            let _ = kernel.inval_inode(INodeNo(node.0), -1, 0);
        }
    }

    /// Returns for how long the kernel may cache the name and the attributes of a file that this mount may own.
    pub(super) fn owned_ttl(&self, file: &Attributes) -> Duration {
        // A write clears these bits without the kernel's knowledge.
        match file.kind() != libc::S_IFDIR && file.mode & (libc::S_ISUID | libc::S_ISGID) != 0 {
            true => Duration::ZERO,
            false => self.mount.cache_time(file.ino),
        }
    }

    /// Answers with the file that has this name. The kernel may cache nothing of an answer that may be outdated.
    pub(super) fn reply_entry(
        &self,
        name: &Name,
        file: &Attributes,
        is_current: bool,
        reply: ReplyEntry,
    ) {
        let (parent, is_directory) = (NodeId(name.parent.0), file.kind() == libc::S_IFDIR);
        let mut directories = self.directories.lock();
        let node = if is_directory && file.ino.snapshot() == 0 && file.ino != Ino::ROOT {
            directories.found((parent, &name.bytes), file.ino)
        } else {
            directories.clear(parent, &name.bytes);
            NodeId(file.ino.0)
        };
        let ttl = |ttl, is_allowed| {
            if is_current && is_directory && is_allowed {
                ttl
            } else {
                Duration::ZERO
            }
        };
        let attribute_ttl = ttl(FOLLOWER_TTL, !directories.needs_requests(node));
        drop(directories);
        let owned_ttl = if is_current {
            self.owned_ttl(file)
        } else {
            Duration::ZERO
        };
        let name_ttl = ttl(DIRECTORY_NAME_TTL, self.mount.answers_early()).max(owned_ttl);
        let attribute_ttl = if is_directory {
            attribute_ttl
        } else {
            owned_ttl
        };
        // fuser takes the node id from the attributes.
        let attributes = FileAttr {
            ino: INodeNo(node.0),
            ..self.attr(file)
        };
        reply.entry_with_ttls(&attribute_ttl, &name_ttl, &attributes, GENERATION);
    }
}
