//! Former items of [`crate::store`].

#![expect(deprecated, reason = "former items refer to each other")]

use crate::store::LocalStore;
use crate::store::catalog::{AtRisk, Catalog};
use qsfs_zstor::id::DatafileId;

pub use crate::store::fenced_data as aside;

/// The former module of the sealer thread. Its only public item was the method `LocalStore::wait_sealed`.
#[deprecated = "use `LocalStore::wait_sealed`"]
pub mod keeper {}

/// Returns the committed data datafiles that no file refers to any more.
#[deprecated = "use `LocalStore::list_dead`"]
pub type DeadSource = Box<dyn Fn() -> Vec<DatafileId> + Send + Sync>;

impl LocalStore {
    /// Sets the function that is asked for dead datafiles whenever a journal is closed. Only the first call counts.
    #[doc(hidden)]
    #[deprecated = "use `list_dead`"]
    pub fn set_dead_source(&self, source: DeadSource) {
        if self.dead_source.set(source).is_err() {
            tracing::warn!("the source of dead datafiles was set already");
        }
    }
}

impl Catalog {
    /// Returns the size and age of the sealed datafiles that are not committed.
    #[doc(hidden)]
    #[deprecated = "use `LocalStore::at_risk`, which includes open datafiles"]
    pub fn at_risk(&self) -> AtRisk {
        self.unpushed(false)
    }
}
