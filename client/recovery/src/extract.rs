//! Copies the files of a volume from its disks to an ordinary directory, the *target*.
//!
//! ```text
//! plan:    walk the tree, make its directories, and sort all extents by their place in the datafiles
//! copy:    read the datafiles in that order into parts; sync the finished parts, then give them their names
//! fill in: if files are incomplete, find the newest complete state, and copy its versions of them
//! finish:  make further hard links, give the directories their attributes, and list what is incomplete
//! ```
//!
//! Invariants:
//! - A file has its name only when it is complete and durable. What can be had of another file gets a name that ends in
//!   `.qsfs-incomplete`. An outdated version has the name of its file, and the incomplete copy stays beside it.
//! - The process may be killed at any time. The next extraction keeps the finished files and continues the parts.
//! - No existing file is replaced, and no symlink in the target is followed, because the names are not trusted.
//! - Memory does not grow with the number of files. The plan is a temporary table in the target.

mod copy;
mod fill_in;
pub(crate) mod finish;
mod list_file;
pub(crate) mod plan;
pub(crate) mod report;
mod target;
pub(crate) mod work_dir;

use crate::disks::DiskError;
use crate::disks::versions::EarlierFiles;
use crate::disks::volume::DiskVolume;
use crate::scratch_table::ScratchTable;
use finish::CopiedFiles;
use list_file::Scope;
use qsfs_zstor::id::DatafileId;
use report::Reporter;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use target::Target;
use tokio::runtime::Handle;
use work_dir::{ExtractDir, Parts};

/// How far an extraction has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExtractProgress {
    /// So many further names were planned.
    Planned(u64),
    /// The plan is complete, and so many bytes are to be copied.
    CopyBegins(u64),
    /// So many further bytes were copied, or found to be missing.
    Copied(u64),
    /// Files are incomplete, so the search for a complete state begins. Another copy may follow.
    SearchBegins,
}

/// The state of one extraction. Its stages are in the modules of the same names.
struct Extraction<'a> {
    volume: &'a DiskVolume,
    /// The complete state. Once it is set, the plan and the copy take the contents of files from it.
    earlier: Option<EarlierFiles>,
    /// The datafiles of which a read has failed.
    unreadable: BTreeSet<DatafileId>,
    target: Target,
    parts: Parts,
    plan: Arc<ScratchTable>,
    reporter: Reporter,
    progress: &'a dyn Fn(ExtractProgress),
}

impl Extraction<'_> {
    /// Returns the state from which contents are copied, and the kind of the rows with the steps of that copy.
    fn source(&self) -> (&DiskVolume, u8) {
        match &self.earlier {
            Some(earlier) => (&earlier.volume, plan::EARLIER_STEPS),
            None => (self.volume, plan::STEPS),
        }
    }
}

/// Extracts these paths of a volume, or all of it if there are none. Blocks, so it must not be called by a thread of
/// the runtime. The reads of the disks run on `runtime`. [`CopiedFiles::end`] must follow.
pub fn extract(
    mut volume: DiskVolume,
    paths: &[PathBuf],
    dir: &ExtractDir,
    runtime: &Handle,
    progress: &dyn Fn(ExtractProgress),
) -> Result<CopiedFiles, DiskError> {
    let earlier_states = volume.earlier_states.take();
    let roots = plan::resolve(&volume.filesystem, paths)?;
    let sequence = volume.filesystem.namespace().applied_sequence();
    let roots_by_name: Vec<_> = roots.iter().map(plan::Root::names).collect();
    let mut job = postcard::to_stdvec(&(volume.head, sequence, roots_by_name));
    if let Some(gaps) = &volume.gaps {
        job = job.and_then(|job| postcard::to_extend(&gaps.journals, job));
    }
    let snapshots = OsString::from_vec(volume.filesystem.snapshot_directory()?);
    let scope = Scope::new(&roots, snapshots.as_ref());
    let mut extraction = Extraction {
        volume: &volume,
        earlier: None,
        unreadable: BTreeSet::new(),
        target: Target::open(dir)?,
        parts: Parts::open(dir, job.expect("plain data always encodes"))?,
        plan: Arc::new(ScratchTable::create(&dir.scratch().join("plan"))?),
        reporter: Reporter::begin(dir, &scope, &volume.remarks)?,
        progress,
    };
    let bytes = extraction.make_plan(&roots)?;
    progress(ExtractProgress::CopyBegins(bytes));
    extraction.copy_all(runtime)?;
    if let Some(states) = earlier_states {
        extraction.fill_in(*states, dir, runtime)?;
    }
    extraction.report_incomplete()?;
    extraction.link_all()?;
    extraction.finish_directories()?;
    extraction.into_copied()
}
