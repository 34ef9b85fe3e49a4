//! Names of earlier releases, kept for programs that use them. Each module here is re-exported at its former path.

pub(crate) mod media {
    /// Former name of [`FileIdentity`](crate::media::FileIdentity).
    #[deprecated = "use `FileIdentity`"]
    pub type Identity = crate::media::FileIdentity;

    // A re-export, because the variants of an enum cannot be imported through a type alias.
    #[deprecated = "use `DiskFault`"]
    pub use crate::media::DiskFault as Fault;
}
