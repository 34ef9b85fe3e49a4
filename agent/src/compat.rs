//! Names of earlier releases, kept for programs that use them. Each module here is re-exported at its former path.
//!
//! The compiler does not warn about a deprecated re-export. Traits, modules, enums and tuple structs are re-exported
//! nevertheless, because a type alias cannot be implemented, imported from or called as a constructor.
//!
//! The former methods `forget_cached` and `noticed` must stay in the trait
//! [`BackendStore`](crate::backends::store::BackendStore).

pub(crate) mod root {
    /// Former name of [`JoinedAgent`](crate::JoinedAgent).
    #[deprecated = "use `JoinedAgent`"]
    pub type Joined = crate::JoinedAgent;

    /// Former name of [`AgentJoinOptions`](crate::AgentJoinOptions).
    #[deprecated = "use `AgentJoinOptions`"]
    pub type JoinOptions = crate::AgentJoinOptions;

    /// Former name of [`AgentServeOptions`](crate::AgentServeOptions).
    #[deprecated = "use `AgentServeOptions`"]
    pub type ServeOptions = crate::AgentServeOptions;

    #[deprecated = "use `backends::store`"]
    pub use crate::backends::store;
    #[deprecated = "use `metad`"]
    pub use crate::metad as cluster;
    #[deprecated = "use `scrub::orphans`"]
    pub use crate::scrub::orphans;
}

pub(crate) mod jobs {
    /// Former name of [`JobLimits`](crate::jobs::JobLimits).
    #[deprecated = "use `JobLimits`"]
    pub type Limits = crate::jobs::JobLimits;

    #[deprecated = "use `JobAction`"]
    pub use crate::jobs::JobAction as Action;
    #[deprecated = "use `JobEvent`"]
    pub use crate::jobs::JobEvent as Event;
    #[deprecated = "use `JobId`"]
    pub use crate::jobs::JobId as Ticket;
    #[deprecated = "use `JobOutcome`"]
    pub use crate::jobs::JobOutcome as Outcome;
    #[deprecated = "use `ShardJob`"]
    pub use crate::jobs::ShardJob as Job;
}

pub(crate) mod metad {
    /// Former name of [`MetadSession`](crate::metad::MetadSession).
    #[deprecated = "use `MetadSession`"]
    pub type Session = crate::metad::MetadSession;

    /// Former name of [`ShardSwap`](crate::metad::ShardSwap).
    #[deprecated = "use `ShardSwap`"]
    pub type Swap = crate::metad::ShardSwap;

    #[deprecated = "use `MetadApi`"]
    pub use crate::metad::MetadApi as Cluster;
}

pub(crate) mod options {
    /// Former name of [`AgentJoinOptions`](crate::options::AgentJoinOptions).
    #[deprecated = "use `AgentJoinOptions`"]
    pub type JoinOptions = crate::options::AgentJoinOptions;

    /// Former name of [`AgentServeOptions`](crate::options::AgentServeOptions).
    #[deprecated = "use `AgentServeOptions`"]
    pub type ServeOptions = crate::options::AgentServeOptions;
}

pub(crate) mod orphans {
    #[deprecated = "use `ShardClaim`"]
    pub use crate::scrub::orphans::ShardClaim as Claim;
}

pub(crate) mod scrub {
    /// Former name of [`ScrubCursor`](crate::scrub::ScrubCursor).
    #[deprecated = "use `ScrubCursor`"]
    pub type Cursor = crate::scrub::ScrubCursor;

    /// Former name of [`ScrubPlanner`](crate::scrub::ScrubPlanner).
    #[deprecated = "use `ScrubPlanner`"]
    pub type Tour = crate::scrub::ScrubPlanner;

    #[deprecated = "use `ScrubAction`"]
    pub use crate::scrub::ScrubAction as Action;
    #[deprecated = "use `ScrubEvent`"]
    pub use crate::scrub::ScrubEvent as Event;
}

pub(crate) mod store {
    use crate::backends::store::BackendStores;
    use futures::future::BoxFuture;
    use futures::{FutureExt as _, TryFutureExt as _};
    use qsfs_proto::api::Backend;
    use std::io;

    /// Former name of [`BackendStores`](crate::backends::store::BackendStores).
    #[deprecated = "use `BackendStores`"]
    pub type Stores = crate::backends::store::BackendStores;

    /// Former name of [`ConnectStore`](crate::backends::store::ConnectStore).
    #[deprecated = "use `ConnectStore`"]
    pub type Connect = crate::backends::store::ConnectStore;

    /// Former name of [`DamagedPiece`](crate::backends::store::DamagedPiece).
    #[deprecated = "use `DamagedPiece`"]
    pub type Noticed = crate::backends::store::DamagedPiece;

    /// Former name of [`StoredKeyPage`](crate::backends::store::StoredKeyPage).
    #[deprecated = "use `StoredKeyPage`"]
    pub type KeyPage = crate::backends::store::StoredKeyPage;

    #[deprecated = "use `BackendStore`"]
    pub use crate::backends::store::BackendStore as PieceStore;
    #[deprecated = "use `BackendStoreError`"]
    pub use crate::backends::store::BackendStoreError as StoreError;

    type TextProbe = Box<dyn Fn(&Backend) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

    /// An [`AddressProbe`](crate::backends::store::AddressProbe) whose error is text.
    #[deprecated = "use `AddressProbe`"]
    pub type CheckAddress = TextProbe;

    /// An [`AddressProbe`](crate::backends::store::AddressProbe) whose error is text.
    #[deprecated = "use `AddressProbe`"]
    pub type Check = TextProbe;

    impl BackendStores {
        /// [`Self::with_address_probe`] for a check whose error is text.
        #[deprecated = "use `with_address_probe`"]
        pub fn with_check(self, check: TextProbe) -> Self {
            self.with_address_probe(Box::new(move |backend| {
                check(backend).map_err(io::Error::other).boxed()
            }))
        }

        /// [`Self::probe_address`] with its error as text.
        #[deprecated = "use `probe_address`"]
        pub async fn check(&self, backend: &Backend) -> Result<(), String> {
            let reached = self.probe_address(backend).await;
            reached.map_err(|error| error.to_string())
        }
    }
}
