//! Keeps public names that an earlier release offered and that the product no longer uses. Each module here is
//! re-exported by the crate's module of the same name.

pub(crate) mod root {
    pub use qsfs_fs::{errno, filesystem, namespace, store_api, store_api as ports, tree_copy};
    pub use qsfs_recovery::{fsck, salvage, unpushed};
    pub use qsfs_volume::{
        backends, backlog, cache, cluster, compaction, control, error, fetch, kit, lease, push,
        recover, session, space_check, state, store, stranded, tail, volume_store,
    };

    /// Former names of the items of [`space_check`].
    #[expect(deprecated, reason = "one of these items is a former name itself")]
    pub mod admission {
        pub use qsfs_volume::space_check::{
            SpaceCheck as Admission, VolumeSpace as Room, volume_space as room,
        };
    }
}

pub(crate) mod fuse {
    use qsfs_fs::filesystem::Caller;
    use qsfs_fs::namespace::Time;

    /// The former name of `FuseOptions`, the options of a FUSE mount.
    #[deprecated = "use `FuseOptions`"]
    pub type MountOptions = crate::fuse::FuseOptions;

    /// The former name of `FuseError`, the error of a FUSE mount.
    #[deprecated = "use `FuseError`"]
    pub type MountError = crate::fuse::FuseError;

    /// Returns the user and group of this process, with the current time.
    #[deprecated = "use `Caller::current`"]
    pub fn own_caller() -> Caller {
        Caller::current()
    }

    /// Returns the current time.
    #[deprecated = "use `Time::now`"]
    pub fn now() -> Time {
        Time::now()
    }
}
