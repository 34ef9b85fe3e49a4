//! Replaces all rows at once, while readers use the table.

use super::{Base, HELD_KEYS, LIVE_KEYS, Layer, NamespaceTable, TableError};
use std::sync::atomic::Ordering;

/// Rows that nobody sees yet.
pub(in crate::namespace) struct Replacement(Base);

impl std::fmt::Debug for Replacement {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Replacement").finish_non_exhaustive()
    }
}

impl Replacement {
    /// Adds rows. The meta row must be the last.
    pub(in crate::namespace) fn write(&self, layer: &Layer) -> Result<(), TableError> {
        self.0.write(layer)
    }
}

impl NamespaceTable {
    /// Begins without rows. Nothing may be committed until [`Self::replace`].
    pub(in crate::namespace) fn replacement(&self) -> Result<Replacement, TableError> {
        self.flush()?;
        Ok(Replacement(self.base()?.successor()?))
    }

    /// Makes the new rows visible instead of all others.
    pub(in crate::namespace) fn replace(
        &self,
        Replacement(new): Replacement,
    ) -> Result<(), TableError> {
        self.persist()?;
        let (live_bytes, held_bytes) = (new.sum(LIVE_KEYS)?, new.sum(HELD_KEYS)?);
        let old = self.shared.layers.write().base.replace(new);
        self.shared.live_bytes.store(live_bytes, Ordering::Release);
        self.shared.held_bytes.store(held_bytes, Ordering::Release);
        if let Some(Err(error)) = old.map(Base::delete) {
            tracing::warn!(%error, "replaced rows of the namespace keep their space until the next mount");
        }
        Ok(())
    }
}
