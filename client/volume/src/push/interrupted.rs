//! Uploads that have stored some of their pieces and then failed. The next attempt continues such an upload, because on
//! a slow link a push that always restarted from the beginning might never end.

use super::TRANSFERS_MAX;
use super::upload::Upload;
use parking_lot::Mutex;
use qsfs_zstor::id::DatafileId;
use std::collections::BTreeMap;

/// Each upload holds its encrypted object, so only the uploads of the oldest datafiles are kept.
#[derive(Default)]
pub(super) struct InterruptedUploads(Mutex<BTreeMap<DatafileId, Upload>>);

impl InterruptedUploads {
    pub(super) fn keep(&self, datafile: DatafileId, upload: Upload) {
        let mut uploads = self.0.lock();
        uploads.insert(datafile, upload);
        if uploads.len() > TRANSFERS_MAX {
            uploads.pop_last();
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    pub(super) fn take(&self, datafile: DatafileId) -> Option<Upload> {
        self.0.lock().remove(&datafile)
    }
}
