//! Answers the requests for names and attributes, with the node ids and the lifetimes that [`Directories`] needs.

use super::directories::{Directories, NodeId};
use super::{Outcome, Refusable};
use crate::fuse::FOLLOWER_TTL;
use crate::fuse::adapter::GENERATION;
use crate::fuse::convert::file_attr;
use fuser::{Errno, FileAttr, INodeNo, Notifier, ReplyEntry};
use parking_lot::Mutex;
use qsfs_fs::namespace::{Attributes, Ino};
use qsfs_shared::{SharedError, SharedMount};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// How long the kernel of a leader with `leader_async` may cache the name of a directory. That saves a busy program a
/// request for each component of its paths.
const DIRECTORY_NAME_TTL: Duration = Duration::from_millis(20);

/// What the kernel was told of names and attributes.
pub(super) struct Entries {
    pub(super) mount: Arc<SharedMount>,
    pub(super) directories: Mutex<Directories>,
    pub(super) notifier: Arc<OnceLock<Notifier>>,
}

impl Entries {
    /// Returns how long the kernel may cache the attributes of this node. It needs those of a directory for every path,
    /// and gets them anew with every lookup.
    pub(super) fn attribute_ttl(&self, node: NodeId, file: &Attributes) -> Duration {
        let may_cache = file.kind() == libc::S_IFDIR
            && !self.directories.lock().needs_requests(node)
            && self.former_parent(node).is_none();
        match may_cache {
            true => FOLLOWER_TTL,
            false => Duration::ZERO,
        }
    }

    /// Returns the parent under which the kernel has this directory, if another machine has moved it from there.
    fn former_parent(&self, node: NodeId) -> Option<NodeId> {
        let known = self.directories.lock().parent(node)?;
        let filesystem = self.mount.filesystem()?;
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
        if let Some(kernel) = self.notifier.get() {
            // The kernel may have forgotten the node.
            let _ = kernel.inval_inode(INodeNo(node.0), -1, 0);
        }
    }
}

/// The reply to a request that finds or creates a name.
pub(super) struct NameReply {
    pub(super) reply: ReplyEntry,
    pub(super) entries: Arc<Entries>,
    pub(super) parent: NodeId,
    pub(super) name: Vec<u8>,
    /// The errors that must not reach the kernel if the name exists.
    pub(super) harmful: &'static [Errno],
}

impl NameReply {
    pub(super) fn found(self, file: Attributes) {
        let node = self.count(&file);
        let name_ttl = match file.kind() {
            libc::S_IFDIR if self.entries.mount.answers_early() => DIRECTORY_NAME_TTL,
            _ => Duration::ZERO,
        };
        let may_cache =
            file.kind() == libc::S_IFDIR && !self.entries.directories.lock().needs_requests(node);
        let attribute_ttl = if may_cache {
            FOLLOWER_TTL
        } else {
            Duration::ZERO
        };
        self.send(node, &file, (attribute_ttl, name_ttl));
    }

    fn count(&self, file: &Attributes) -> NodeId {
        let mut directories = self.entries.directories.lock();
        if file.kind() == libc::S_IFDIR && file.ino.snapshot() == 0 && file.ino != Ino::ROOT {
            return directories.found((self.parent, &self.name), file.ino);
        }
        directories.clear(self.parent, &self.name);
        NodeId(file.ino.0)
    }

    fn send(
        self,
        node: NodeId,
        file: &Attributes,
        (attribute_ttl, name_ttl): (Duration, Duration),
    ) {
        // fuser takes the node id from the attributes.
        let attributes = FileAttr {
            ino: INodeNo(node.0),
            ..file_attr(file)
        };
        self.reply
            .entry_with_ttls(&attribute_ttl, &name_ttl, &attributes, GENERATION);
    }
}

impl Refusable for NameReply {
    /// When a lookup fails, `fuse_dentry_revalidate` drops the name, and with it every mount below it. So the replica
    /// answers, even if it is outdated. The kernel caches nothing of that answer, and its next request fails instead.
    fn refuse(self, errno: Errno) {
        if !self.harmful.contains(&errno) {
            return self.reply.error(errno);
        }
        let Some(filesystem) = self.entries.mount.filesystem() else {
            // This is the only error after which every kernel keeps the name.
            return self.reply.error(Errno::ENOMEM);
        };
        match filesystem.lookup(self.parent.ino(), &self.name) {
            Ok(Some(file)) => {
                let node = self.count(&file);
                self.send(node, &file, (Duration::ZERO, Duration::ZERO));
            }
            _ => self.reply.error(errno),
        }
    }
}
