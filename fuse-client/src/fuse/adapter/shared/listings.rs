//! The open directories of a shared mount.
//!
//! A directory in a tree that the mount owns is listed from the local filesystem, whose positions differ from those of
//! the replica. So a listing stays in the filesystem in which it has begun, until it is rewound.

use crate::fuse::adapter::kind::{Listing, Position};
use crate::fuse::adapter::serving::Outcome;
use parking_lot::Mutex;
use qsfs_fs::filesystem::FsError;
use qsfs_fs::namespace::Ino;
use qsfs_shared::SharedMount;
use qsfs_shared::internal::{Subject, VolumeCalls};
use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::Arc;

/// The listings that have begun in a local filesystem, by their handles in the replica. `None` stands for a listing
/// that has begun in a former process.
#[derive(Default)]
pub(super) struct Listings(Mutex<HashMap<u64, Option<Listing>>>);

impl Listings {
    pub(super) async fn open(mount: &Arc<SharedMount>, directory: Ino) -> Outcome<u64> {
        let newest = mount.readable(Some(Subject::Owner(directory))).await?;
        let replica = mount.readable(None).await?;
        match Arc::ptr_eq(&newest, &replica) {
            true => Ok(replica.opendir(directory)?),
            false => Ok(replica.opendir_queued(directory)),
        }
    }

    /// A listing that may lack entries fails at its end, so programs get the names that have arrived, and an error.
    pub(super) async fn read(
        &self,
        mount: &Arc<SharedMount>,
        directory: Ino,
        at: Position,
    ) -> Outcome<Listing> {
        let (filesystem, handle) = self.find(mount, directory, at).await?;
        if let Err(error) = mount.check_listing_whole(directory) {
            let mut has_more = false;
            filesystem.readdir(directory, handle, at.offset, false, &mut |_| {
                has_more = true;
                ControlFlow::Break(())
            })?;
            if !has_more {
                return Err(error);
            }
        }
        Ok((filesystem, handle))
    }

    async fn find(
        &self,
        mount: &Arc<SharedMount>,
        directory: Ino,
        at: Position,
    ) -> Outcome<Listing> {
        let handle = at.handle.0;
        if at.offset != 0 {
            let replica = mount.readable(None).await?;
            let local = self.0.lock().get(&handle).cloned();
            return Ok(local
                .unwrap_or(Some((replica, handle)))
                .ok_or(FsError::Stale)?);
        }
        let newest = mount.readable(Some(Subject::Listing(directory))).await?;
        self.end_local(handle);
        if mount
            .filesystem()
            .is_some_and(|replica| Arc::ptr_eq(&newest, &replica))
        {
            return Ok((newest, handle));
        }
        let listing = (Arc::clone(&newest), newest.opendir(directory)?);
        self.0.lock().insert(handle, Some(listing.clone()));
        Ok(listing)
    }

    fn end_local(&self, handle: u64) {
        let local = self.0.lock().remove(&handle);
        if let Some((filesystem, handle)) = local.flatten() {
            filesystem.releasedir(handle);
        }
    }

    pub(super) fn close(&self, mount: &SharedMount, handle: u64) {
        self.end_local(handle);
        if let Some(replica) = mount.filesystem() {
            replica.releasedir(handle);
        }
    }

    /// Returns the handles of the listings that another process cannot continue.
    pub(super) fn save(&self) -> Vec<u64> {
        self.0.lock().keys().copied().collect()
    }

    pub(super) fn restore(&self, handles: &[u64]) {
        *self.0.lock() = handles.iter().map(|handle| (*handle, None)).collect();
    }
}
