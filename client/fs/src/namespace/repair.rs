//! Repairs a namespace in use whose rows have changed in memory, from a second namespace that has replayed its journal.

use super::rows::MetaRow;
use super::table::TableError;
use super::{Loader, Namespace, NamespaceError};

impl Namespace {
    /// Whether a check has found that rows have changed in memory, and they are not repaired yet.
    #[doc(hidden)]
    pub fn has_memory_error(&self) -> bool {
        self.table.damage().has_memory_error()
    }

    /// Replaces all rows by those of `good`. `catch_up` must bring it to the same operation; it runs while operations
    /// wait. Reads go on meanwhile.
    #[doc(hidden)]
    pub fn repair_from<E: From<NamespaceError>>(
        &self,
        good: &Self,
        catch_up: impl FnOnce() -> Result<(), E>,
    ) -> Result<(), E> {
        let mut meta = self.writer.lock();
        catch_up()?;
        if good.applied_sequence() != meta.applied_sequence {
            return Err(NamespaceError::Gap {
                applied: good.applied_sequence(),
                found: meta.applied_sequence + 1,
            }
            .into());
        }
        self.forget_undo(u64::MAX);
        *meta = self.copy_rows(good)?;
        self.publish(&meta);
        Ok(())
    }

    /// The state is the same as before, so no observer is told.
    fn copy_rows(&self, good: &Self) -> Result<MetaRow, NamespaceError> {
        let mut loader = Loader::new(self, self.table.replacement()?);
        let dump = good.dump()?;
        let mut check = dump.check();
        for batch in dump {
            let batch = batch?;
            loader.rows(&batch)?;
            check.rows(&batch);
        }
        check.finish()?;
        let (rows, meta) = loader.into_rows()?;
        let decoded = MetaRow::decode(&meta).map_err(TableError::from)?;
        self.table.replace(rows, meta)?;
        self.completed(decoded)
    }

    /// Lets the present rows count as right, although they have changed in memory. That is the last resort if the
    /// journal cannot be replayed, because only a checkpoint then makes the later operations readable.
    #[doc(hidden)]
    pub fn accept_rows(&self) -> Result<(), NamespaceError> {
        let _meta = self.writer.lock();
        Ok(self.table.accept_rows()?)
    }

    /// Makes the next [`Namespace::open`] fail, so that the namespace is rebuilt.
    #[doc(hidden)]
    pub fn mark_damaged(&self) {
        self.table.damage().set();
    }

    /// Flips a bit in the last extent that is still in memory, as a faulty module would.
    #[cfg(any(test, feature = "testing"))]
    #[doc(hidden)]
    pub fn damage_an_extent(&self) {
        self.table.flip_last_before(b"f");
    }
}
