//! Names that a release has offered and that the product no longer uses. Each module here is re-exported by the module
//! of the same name.

pub(crate) mod eviction;
pub(crate) mod push;
pub(crate) mod store;
#[cfg(test)]
mod tests;

use crate::cache::Cache;
use crate::fetch::Fetcher;

impl Cache {
    #[doc(hidden)]
    #[deprecated = "use `enforce_limit`"]
    pub fn tend(&self) {
        self.enforce_limit();
    }
}

impl Fetcher {
    /// Returns the size of the cached chunks and pieces.
    #[doc(hidden)]
    #[deprecated = "the size is at most `CHUNK_CACHE_BYTES` plus a fixed limit for pieces"]
    pub fn cached_bytes(&self) -> usize {
        self.bytes_in_memory()
    }
}

pub(crate) mod backends {
    use std::time::Duration;

    /// The former interval at which a mount requested the list of backends.
    #[deprecated = "pass an age of your own to `Backends::refresh`"]
    pub const REFRESH: Duration = Duration::from_secs(10);
}

pub(crate) mod compaction {
    pub use qsfs_fs::namespace::copies;
}

pub(crate) mod control {
    /// The mount that a path is in.
    #[deprecated = "use `MountLocation`"]
    pub type Found = crate::control::MountLocation;
}

pub(crate) mod encode {
    use crate::push::encode::{EncodeError, encode_paced};
    use crate::push::spool::Spool;
    use crate::store::LocalStore;
    use crate::store::catalog::LocalFile;
    use qsfs_zstor::codec::{ObjectHeader, ObjectIds};
    use qsfs_zstor::key::VolumeKey;

    /// Encodes the whole datafile into a spool. Blocking.
    #[deprecated = "use `transfer`, which also stores the shards"]
    pub fn encode_object(
        store: &LocalStore,
        file: &LocalFile,
        key: &VolumeKey,
        ids: &ObjectIds,
    ) -> Result<(ObjectHeader, Spool), EncodeError> {
        encode_paced(store, file, key, ids, &|| false).map(|object| (object.header, object.spool))
    }
}

pub(crate) mod fetch {
    use std::time::Duration;

    /// The size of the former cache of pieces.
    #[deprecated = "pieces have no cache of their own any more"]
    pub const PIECE_CACHE_BYTES: usize = 24 << 20;

    /// The former time limit of a piece.
    #[deprecated = "a piece fails only when its connection moves no bytes"]
    pub const PIECE_DEADLINE: Duration = Duration::from_secs(10);
}

pub(crate) mod handles {
    /// The cache of open datafiles.
    #[deprecated = "use `DatafileHandles`"]
    pub type Handles = crate::store::handles::DatafileHandles;
}

pub(crate) mod lease {
    use crate::lease::HeldLease;

    /// An acquired lease.
    #[deprecated = "use `HeldLease`"]
    pub type Lease = HeldLease;

    /// In the first release, leases could be compared. Two leases are equal if their current values are equal.
    impl PartialEq for HeldLease {
        fn eq(&self, other: &Self) -> bool {
            self.volume == other.volume
                && self.epoch.get() == other.epoch.get()
                && self.ttl == other.ttl
        }
    }

    impl Eq for HeldLease {}
}

pub(crate) mod lifecycle {
    use crate::push::lifecycle::{Lifecycle, PushAction, PushEvent};
    use qsfs_zstor::id::DatafileId;

    /// The input of the push queue.
    #[deprecated = "use `PushEvent`"]
    pub type Event = PushEvent;

    /// The output of the push queue.
    #[deprecated = "use `PushAction`"]
    pub type Action = PushAction;

    impl PushEvent {
        /// Stands in for the former variant `Hurry`. A constant can be used like a variant, both as a value and in
        /// patterns.
        #[doc(hidden)]
        #[deprecated = "use `PushEvent::RetryNow`"]
        #[expect(non_upper_case_globals, reason = "the name of a former variant")]
        pub const Hurry: Self = Self::RetryNow;
    }

    impl Lifecycle {
        /// Returns whether a datafile up to this id is not committed yet.
        #[doc(hidden)]
        #[deprecated = "use `ids`"]
        pub fn any_waiting(&self, up_to: DatafileId) -> bool {
            self.ids().next().is_some_and(|oldest| oldest <= up_to)
        }
    }
}

pub(crate) mod space_check {
    use crate::backends::Backends;
    use crate::space_check::VolumeSpace;
    use crate::store::LocalStore;
    use qsfs_zstor::policy::Geometry;

    /// Calculates the volume's space on the backends; `None` while no backend is known.
    #[deprecated = "use `FileSystem::statfs`"]
    pub fn volume_space(
        backends: &Backends,
        local: &LocalStore,
        geometry: Geometry,
    ) -> Option<VolumeSpace> {
        backends.volume_space(local, geometry)
    }
}
