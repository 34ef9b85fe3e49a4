//! What a copier knows of the files in the mirror: one listing, and its own changes since.

use crate::error::MirrorError;
use crate::format::catalog::{Catalog, CopierMark};
use crate::format::object::MirroredDatafile;
use crate::format::state::{MirrorState, TextCopy, TextHash};
use crate::mirror::Mirror;
use qsfs_proto::internal::MirrorReport;
use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub(super) struct Holdings {
    /// Whether the other fields can be trusted, as long as a new catalog is like this one.
    pub(super) is_listed: bool,
    /// The catalog from before the objects were listed.
    pub(super) catalog: Catalog,
    /// The objects, sorted.
    pub(super) objects: Vec<MirroredDatafile>,
    /// The objects that a check has found damaged, and that are not replaced yet.
    pub(super) rotten: BTreeSet<MirroredDatafile>,
    /// Whether the missing spares were added since the objects were listed.
    pub(super) has_spares: bool,
    /// The files of the lists.
    pub(super) lists: BTreeSet<(TextHash, TextCopy)>,
    /// The contents of the newest state, unless it is damaged.
    pub(super) newest: Option<MirrorState>,
    /// The sweeps whose copiers were found to have ended before the objects were listed.
    pub(super) ended_sweeps: BTreeSet<u64>,
}

impl Holdings {
    pub(super) async fn list(
        &mut self,
        mirror: &Mirror,
        catalog: Catalog,
    ) -> Result<(), MirrorError> {
        // The former list is dropped first, because two of them may take 50 MB.
        *self = Self {
            ended_sweeps: std::mem::take(&mut self.ended_sweeps),
            rotten: std::mem::take(&mut self.rotten),
            ..Self::default()
        };
        self.rotten
            .retain(|object| catalog.marks.contains_key(&CopierMark::Damaged(*object)));
        self.objects = mirror.objects().await?;
        self.lists = mirror.lists().await?;
        if let Some(file) = catalog.newest() {
            self.newest = match mirror.read_state(file).await {
                Err(error) if error.is_loss() => None,
                read => Some(read?),
            };
        }
        self.catalog = catalog;
        self.is_listed = true;
        Ok(())
    }

    /// Whether the object exists, and is not known to be damaged.
    pub(super) fn has(&self, object: &MirroredDatafile) -> bool {
        self.has_file(object) && !self.rotten.contains(object)
    }

    /// Whether a check, perhaps of another copier, has found the object damaged.
    pub(super) fn is_suspect(&self, object: MirroredDatafile) -> bool {
        self.rotten.contains(&object)
            || self
                .catalog
                .marks
                .contains_key(&CopierMark::Damaged(object))
    }

    /// Whether the whole datafile has arrived since this part of it was saved.
    pub(super) fn is_superseded(&self, object: MirroredDatafile) -> bool {
        object.is_partial() && self.has(&object.original())
    }

    /// Whether the original of a list exists. Copiers and readers that know no spares of lists need that file.
    pub(super) fn has_list(&self, hash: TextHash) -> bool {
        self.lists.contains(&(hash, TextCopy::Original))
    }

    /// Whether both files of a list exist.
    pub(super) fn has_list_twice(&self, hash: TextHash) -> bool {
        TextCopy::BOTH
            .iter()
            .all(|copy| self.lists.contains(&(hash, *copy)))
    }

    pub(super) fn has_file(&self, object: &MirroredDatafile) -> bool {
        self.objects.binary_search(object).is_ok()
    }

    pub(super) fn add(&mut self, mut objects: Vec<MirroredDatafile>) {
        for object in &objects {
            self.rotten.remove(object);
        }
        if objects.len() > self.objects.len() {
            std::mem::swap(&mut objects, &mut self.objects);
        }
        self.objects.extend(objects);
        self.objects.sort_unstable();
        self.objects.dedup();
    }

    /// Puts the newest state into a report. It must be complete, if there is one.
    pub(super) fn describe_state(&self, report: &mut MirrorReport) {
        let file = self.catalog.newest();
        let head = self.newest.as_ref().map_or(0, |state| state.head().0);
        report.state_ms = file.map_or(0, |file| file.time_ms);
        if std::mem::replace(&mut report.head, head) != head {
            report.current_ms = report.state_ms;
        }
    }

    /// Puts the size of the mirror into a report.
    pub(super) fn describe(&self, report: &mut MirrorReport) {
        report.states = self.catalog.states.len() as u64;
        report.stored_bytes = self.objects.iter().map(|object| object.bytes()).sum();
    }
}
