//! Names of earlier releases, kept for programs that use them. Each module here is re-exported at its former path.
//!
//! The compiler does not warn about a deprecated re-export. Traits and enums are re-exported nevertheless, because a
//! type alias can neither be implemented nor imported from.

pub(crate) mod client {
    /// Former name of [`ObservedFreshness`](crate::client::ObservedFreshness).
    #[deprecated = "use `ObservedFreshness`"]
    pub type Observed = crate::client::ObservedFreshness;

    /// Former name of [`WatchStream`](crate::client::WatchStream).
    #[deprecated = "use `WatchStream`"]
    pub type Watching = crate::client::WatchStream;
}

pub(crate) mod renewal {
    /// Former name of [`RenewalState`](crate::renewal::RenewalState).
    #[deprecated = "use `RenewalState`"]
    pub type Situation = crate::renewal::RenewalState;

    #[deprecated = "use `IdentityStore`"]
    pub use crate::renewal::IdentityStore as Home;
    #[deprecated = "use `RenewalStep`"]
    pub use crate::renewal::RenewalStep as Step;
}

pub(crate) mod server {
    /// Former name of [`ConnectionSlots`](crate::server::ConnectionSlots).
    #[deprecated = "use `ConnectionSlots`"]
    pub type Places = crate::server::ConnectionSlots;
}
