//! Copies the files of a volume from its disks to an ordinary directory, the *target*.
//!
//! ```text
//! plan:   walk the tree, make its directories, and sort all extents by their place in the datafiles
//! copy:   read the datafiles in that order into parts; sync the finished parts, then give them their names
//! finish: make further hard links, give the directories their attributes, and list what is incomplete
//! ```
//!
//! Invariants:
//! - A file has its name only when it is complete and durable. What can be had of another file gets a name that ends in
//!   `.qsfs-incomplete`.
//! - The process may be killed at any time. The next extraction keeps the finished files and continues the parts.
//! - No existing file is replaced, and no symlink in the target is followed, because the names are not trusted.
//! - Memory does not grow with the number of files. The plan is a temporary table in the target.

mod copy;
pub(crate) mod finish;
mod list_file;
pub(crate) mod plan;
pub(crate) mod report;
mod target;
pub(crate) mod work_dir;

use crate::disks::DiskError;
use crate::disks::volume::DiskVolume;
use crate::scratch_table::ScratchTable;
use finish::CopiedFiles;
use list_file::Scope;
use report::Reporter;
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
}

/// The state of one extraction. Its stages are in the modules of the same names.
struct Extraction<'a> {
    volume: &'a DiskVolume,
    target: Target,
    parts: Parts,
    plan: Arc<ScratchTable>,
    reporter: Reporter,
    progress: &'a dyn Fn(ExtractProgress),
}

/// Extracts these paths of a volume, or all of it if there are none. Blocks, so it must not be called by a thread of
/// the runtime. The reads of the disks run on `runtime`. [`CopiedFiles::end`] must follow.
pub fn extract(
    volume: DiskVolume,
    paths: &[PathBuf],
    dir: &ExtractDir,
    runtime: &Handle,
    progress: &dyn Fn(ExtractProgress),
) -> Result<CopiedFiles, DiskError> {
    let roots = plan::resolve(&volume.filesystem, paths)?;
    let sequence = volume.filesystem.namespace().applied_sequence();
    let roots_by_name: Vec<_> = roots.iter().map(plan::Root::names).collect();
    let job = postcard::to_stdvec(&(volume.head, sequence, roots_by_name));
    let snapshots = OsString::from_vec(volume.filesystem.snapshot_directory()?);
    let scope = Scope::new(&roots, snapshots.as_ref());
    let mut extraction = Extraction {
        volume: &volume,
        target: Target::open(dir)?,
        parts: Parts::open(dir, job.expect("plain data always encodes"))?,
        plan: Arc::new(ScratchTable::create(&dir.scratch().join("plan"))?),
        reporter: Reporter::begin(dir, &scope, &volume.remarks)?,
        progress,
    };
    let bytes = extraction.make_plan(&roots)?;
    progress(ExtractProgress::CopyBegins(bytes));
    extraction.copy_all(runtime)?;
    extraction.link_all()?;
    extraction.finish_directories()?;
    extraction.into_copied()
}
