//! Names that a release has offered and that the product no longer uses.

use crate::namespace::{Namespace, NamespaceError, RowDump};

impl Namespace {
    #[doc(hidden)]
    #[deprecated = "use `dump`"]
    pub fn snapshot(&self) -> Result<RowDump, NamespaceError> {
        self.dump()
    }
}
