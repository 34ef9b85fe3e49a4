//! Reads what a client had written but not pushed, as files and directories instead of datafiles.
//!
//! ```text
//! STATE/aside/epoch-N/ --meta--> namespace (rebuilt in a scratch directory) --> changed files --> export
//! or STATE/datafiles/  --data--> contents; committed contents come from local copies or from the backends
//! ```
//!
//! The state directory is not changed. Damaged files do not stop the export: everything readable is exported, and what
//! is missing is reported.

mod changes;
mod export;
mod former_records;
mod remote;
mod source;
#[cfg(test)]
mod tests;

#[doc(hidden)]
pub use crate::compat::unpushed::*;
pub use export::{Exported, Problem};
pub use qsfs_volume::unpushed_epochs::{UnpushedEpoch, kept_aside, kept_in_place};
pub use remote::{ExportConnection, Remote};

use changes::JournalChanges;
use qsfs_disk::media::Media;
use qsfs_fs::filesystem::Caller;
use qsfs_fs::filesystem::{FileSystem, FileSystemOptions};
use qsfs_fs::namespace::{Attributes, Namespace};
use qsfs_volume::error::MountError;
use qsfs_volume::recover::replay::{MetaDatafile, checkpoint_in, load_checkpoint, visit};
use qsfs_volume::store::append::KIND_RECORD;
use qsfs_volume::store::layout::{DatafileName, Stage, StateDir};
use qsfs_volume::store::open::names_in;
use qsfs_zstor::id::{DatafileId, Stream};
use source::ContentSource;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A file, directory, symlink or special file that was created, written, renamed or changed in its attributes since the
/// last push.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangedFile {
    /// Path relative to the root of the volume.
    pub path: PathBuf,
    /// Attributes as the client last saw them.
    pub attributes: Attributes,
    /// Bytes of its contents that are only on the backends.
    pub remote_bytes: u64,
}

/// Files that changed since the last push, with access to their contents.
#[derive(Debug)]
pub struct Unpushed {
    /// The datafiles from which the changes were read.
    pub kept: UnpushedEpoch,
    /// The changed files, sorted by path.
    pub changed: Vec<ChangedFile>,
    /// Journals that could not be read completely. Their changes are missing.
    pub damage: Vec<String>,
    lacks_earlier_changes: bool,
    /// The local journals whose changes are listed.
    pub(crate) journals: Vec<DatafileId>,
    filesystem: Arc<FileSystem>,
    /// `None` if the changes come from the backends.
    source: Option<Arc<ContentSource>>,
}

impl Unpushed {
    /// Reads the journals and finds the changed files. `scratch` must be an empty directory, and must exist for as long
    /// as the result is used. Blocks.
    pub fn load(
        media: &Arc<dyn Media>,
        state: &StateDir,
        kept: UnpushedEpoch,
        scratch: &Path,
    ) -> Result<Self, MountError> {
        Self::load_with_lost(media, state, (kept, &BTreeSet::new()), scratch)
    }

    /// Like [`Self::load`], and also finds the files that use these committed datafiles, whose records are gone. The
    /// journals among them count as not pushed.
    #[doc(hidden)]
    pub fn load_with_lost(
        media: &Arc<dyn Media>,
        state: &StateDir,
        (kept, lost): (UnpushedEpoch, &BTreeSet<DatafileId>),
        scratch: &Path,
    ) -> Result<Self, MountError> {
        let names = names_in(media, &kept.dir)?;
        let metas = |which: &dyn Fn(&DatafileName) -> bool| -> Vec<MetaDatafile> {
            let of_stream = names.iter().filter(|name| name.stream == Stream::Meta);
            let meta = |name: &DatafileName| MetaDatafile {
                id: name.id,
                path: kept.dir.join(name.file_name()),
            };
            of_stream.filter(|name| which(name)).map(meta).collect()
        };
        let mut damage = Vec::new();
        let namespace = rebuild(media, &metas(&|_| true), scratch, &mut damage)?;
        let is_pushed =
            |name: &DatafileName| name.stage == Stage::Pushed && !lost.contains(&name.id);
        let unpushed = metas(&|name| !is_pushed(name));
        // Only a push removes the journals before a checkpoint, so the volume has gone back behind that push.
        let lacks_earlier_changes = metas(&is_pushed).is_empty()
            && unpushed
                .first()
                .is_some_and(|first| matches!(checkpoint_in(media, first), Ok(Some(_))));
        let source = ContentSource::new(Arc::clone(media), state, &kept, &names)?;
        let mut changes = JournalChanges::default();
        for meta in &unpushed {
            // Errors were already reported by `rebuild`.
            let _ = visit(media, meta, |frame| {
                if frame.kind == KIND_RECORD {
                    changes.note(frame.payload, namespace.applied_sequence(), &source)?;
                }
                Ok(())
            });
        }
        damage.extend(changes.describe_snapshots(&namespace)?);
        let changed = changes.find(&namespace, (&source, lost), &mut damage)?;
        let options = FileSystemOptions {
            read_only: true,
            control_socket: None,
            hide_snapshots: false,
        };
        let namespace = Arc::new(namespace);
        let source = Arc::new(source);
        let store = Arc::clone(&source) as Arc<dyn qsfs_fs::store_api::Store>;
        Ok(Self {
            kept,
            changed,
            damage,
            filesystem: Arc::new(FileSystem::new(
                namespace,
                store,
                options,
                Caller::current(),
            )?),
            lacks_earlier_changes,
            journals: unpushed.iter().map(|meta| meta.id).collect(),
            source: Some(source),
        })
    }

    pub(crate) const fn of_filesystem(
        kept: UnpushedEpoch,
        changed: Vec<ChangedFile>,
        damage: Vec<String>,
        filesystem: Arc<FileSystem>,
    ) -> Self {
        Self {
            kept,
            changed,
            damage,
            filesystem,
            lacks_earlier_changes: false,
            journals: Vec::new(),
            source: None,
        }
    }

    /// Whether a checkpoint has replaced journals that the volume lacks, so that their files are not listed.
    #[doc(hidden)]
    pub const fn lacks_earlier_changes(&self) -> bool {
        self.lacks_earlier_changes
    }

    /// Sets the source of the contents that exist only on the backends. Without this call, those contents cannot be
    /// read.
    pub fn set_remote(&self, remote: Remote) {
        if let Some(source) = &self.source {
            source.set_remote(remote);
        }
    }
}

/// Rebuilds the namespace from the journals, as far as they can be read.
fn rebuild(
    media: &Arc<dyn Media>,
    metas: &[MetaDatafile],
    scratch: &Path,
    damage: &mut Vec<String>,
) -> Result<Namespace, MountError> {
    let namespace = Namespace::open(scratch)?;
    let mut whole: Vec<MetaDatafile> = metas.to_vec();
    let from = loop {
        match load_checkpoint(media, &namespace, &whole) {
            Ok(from) => break from.unwrap_or_default(),
            // An older checkpoint may be undamaged.
            Err(MountError::Meta { datafile, .. }) => whole.retain(|meta| meta.id.0 != datafile),
            Err(error) => return Err(error),
        }
    };
    for meta in metas.iter().filter(|meta| meta.id >= from) {
        let replayed = visit(media, meta, |frame| {
            if frame.kind == KIND_RECORD {
                namespace.replay(frame.payload)?;
            }
            Ok(())
        });
        let path = meta.path.display();
        let open = meta.path.extension().is_some_and(|stage| stage == "open");
        match replayed {
            Err(error) => damage.push(format!("{path}: {error}")),
            Ok(report) if report.torn_bytes_cut > 0 || !(open || report.ends_marked) => {
                damage.push(format!(
                    "{path} cannot be read from byte {} on",
                    report.length
                ));
            }
            Ok(_) => {}
        }
    }
    Ok(namespace)
}
