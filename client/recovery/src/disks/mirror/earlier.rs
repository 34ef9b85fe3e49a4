//! Finds the last complete state of a mirror, for the files that its newest state lacks.
//!
//! Compaction moves files to new datafiles. If the cluster loses one of these before the copier has it, only earlier
//! states have its files.

use super::VolumeMirror;
use crate::disks::DiskError;
use crate::disks::complete::CompleteState;
use crate::disks::versions::{EarlierFiles, LaterWrites};
use crate::disks::volume::DiskVolume;
use qsfs_fs::namespace::Namespace;
use qsfs_mirror::internal::StateFile;
use std::sync::Arc;

/// The states of a mirror that lead to an open state.
pub(crate) struct EarlierMirrorStates {
    /// Has a directory that nothing else uses.
    mirror: VolumeMirror,
    open: StateFile,
}

impl VolumeMirror {
    /// Lets an extraction of `volume`, which is the state `open` of this mirror, use the last complete state too.
    pub fn allow_earlier_files(&self, volume: &mut DiskVolume, open: StateFile) {
        let mirror = Self {
            reader: Arc::clone(&self.reader),
            others: self.others.clone(),
            scratch: self.scratch.join("earlier"),
        };
        volume.earlier_in_mirror = Some(Box::new(EarlierMirrorStates { mirror, open }));
    }

    /// Opens a state for the files of a later one. It replaces the whole directory of this mirror. Blocks.
    pub(crate) async fn open_earlier(&self, state: StateFile) -> Result<EarlierFiles, DiskError> {
        Namespace::reset(&self.scratch)?;
        std::fs::create_dir(&self.scratch).map_err(DiskError::io("create", &self.scratch))?;
        let (volume, _) = Box::pin(self.open_state(&[state], false)).await?;
        // The journals between the two states are not read, so only its attributes say whether a file has changed.
        let writes = LaterWrites::create(&self.scratch.join("writes"), u64::MAX)?;
        Ok(EarlierFiles { volume, writes })
    }
}

impl EarlierMirrorStates {
    /// Opens the last complete state, unless that is the open one. Blocks.
    pub(crate) async fn open_complete(
        self,
    ) -> Result<Option<(CompleteState, EarlierFiles)>, DiskError> {
        let Self { mirror, open } = self;
        let mut states = mirror.states().await?;
        states.retain(|state| state.number <= open.number);
        let incomplete = Box::pin(mirror.incomplete_states(&states)).await?;
        let complete = states
            .into_iter()
            .rfind(|state| !incomplete.contains(state));
        let Some(file) = complete.filter(|file| *file != open) else {
            return Ok(None);
        };
        let files = mirror.open_earlier(file).await?;
        let state = CompleteState {
            journal: files.volume.head.0,
            changed_ms: files.volume.changed_ms,
            mirror_state: Some(file.number),
        };
        Ok(Some((state, files)))
    }
}
