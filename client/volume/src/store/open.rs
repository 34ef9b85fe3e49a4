//! Opening the store, after a clean end or a crash.
//!
//! Datafiles that were open when the process or machine stopped are scanned: every journal record must parse, and all
//! data that it refers to in an unsealed datafile must match the record's checksum. The journal is cut at the first
//! record that fails, so that a prefix of the operations remains. Then all open datafiles are sealed.
//!
//! Journals are cut durably before data is sealed, so that a crash in between changes nothing.
//!
//! Damage in data that was durable is never cut. If the parity cannot repair it, it is an error that names the file and
//! says what to do.

mod cut;
mod verify;

use super::catalog::{Catalog, LocalFile};
use super::layout::{DatafileName, Stage, StateDir};
use super::pages::{PAGE_BYTES, PageSums};
use super::synced_point::{self, SyncedPoint};
use super::usage::Usage;
use super::{LocalStore, StoreEvents, StoreSettings, datafile_error, io_error, parity};
use parking_lot::Mutex;
use qsfs_disk::datafile::{Datafile, DatafileError};
use qsfs_disk::media::{Media, MediaFile, OpenMode};
use qsfs_disk::page_parity::PageParity;
use qsfs_fs::store_api::{DataExtent, StoreError};
use qsfs_proto::clock::{millis, now_ms};
use qsfs_zstor::id::{DatafileId, Stream};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Bytes read at once while checksums are computed.
const SUM_BYTES: usize = 256 * PAGE_BYTES;

/// Why the store cannot be opened. The file in the error was not changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The disk returned an error.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A journal that is not committed does not verify in its durable part.
    #[error(
        "journal {path} is damaged at byte {offset} ({what}). The operations from there on were not pushed and cannot \
         be replayed. {}",
        way_on(path)
    )]
    DamagedJournal {
        /// Path of the journal.
        path: String,
        /// Offset of the damage in the file.
        offset: u64,
        /// What does not verify.
        what: &'static str,
    },
    /// Durable data that a journal refers to does not verify.
    #[error(
        "datafile {path} is damaged at byte {offset} ({what}). Its contents were synced but not pushed. {}",
        way_on(path)
    )]
    DamagedData {
        /// Path of the datafile.
        path: String,
        /// Offset of the damage in the file.
        offset: u64,
        /// What does not verify.
        what: &'static str,
    },
    /// A journal record verifies but cannot be decoded.
    #[error(
        "journal {path} has a record that this version cannot read ({reason}): use the version that wrote it"
    )]
    Record {
        /// Path of the journal.
        path: String,
        /// The error of the decoder.
        reason: String,
    },
}

/// Says what to do about the damaged datafile at this path.
fn way_on(datafile: &str) -> String {
    crate::state::way_on(Path::new(datafile).ancestors().nth(2))
}

/// Returns the data extents of an encoded journal record.
pub type RecordExtents<'a> = &'a dyn Fn(&[u8]) -> Result<Vec<DataExtent>, String>;

/// The facts that opening a store needs besides the contents of the state directory.
#[derive(Clone, Copy)]
pub struct OpenContext<'a> {
    /// Settings of the store.
    pub settings: StoreSettings,
    /// Highest datafile id known to metad.
    pub last_known_id: DatafileId,
    /// Whether this data datafile is committed.
    pub committed: &'a dyn Fn(DatafileId) -> bool,
    /// Decodes journal records.
    pub extents: RecordExtents<'a>,
}

/// What was repaired while opening.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct OpenReport {
    /// Journal records that were cut because they or their data never reached the disk.
    pub records_cut: u64,
    /// Bytes of torn journal tails that were cut.
    pub journal_bytes_cut: u64,
    /// Bytes of data that were cut because no record refers to them.
    pub data_bytes_cut: u64,
    /// Where the journal was cut and why, if it was.
    pub cut_at: Option<String>,
    /// Datafiles that were found open, and were sealed while the store was opened.
    pub sealed: Vec<DatafileId>,
}

/// An opened store.
#[derive(Debug)]
pub struct Opened {
    /// The store, which is ready for reads and writes.
    pub store: Arc<LocalStore>,
    /// The receiving end of the store's events.
    pub events: StoreEvents,
    /// What was repaired.
    pub report: OpenReport,
}

struct OpenDatafile {
    path: PathBuf,
    file: Box<dyn MediaFile>,
    length: u64,
    used: u64,
}

struct Scan<'a> {
    media: Arc<dyn Media>,
    dir: StateDir,
    synced: Option<SyncedPoint>,
    context: OpenContext<'a>,
    catalog: Catalog,
    open_data: BTreeMap<DatafileId, OpenDatafile>,
    /// The data datafiles that sealed journals refer to. They were sealed before these journals, so they must exist.
    named: BTreeSet<DatafileId>,
    report: OpenReport,
}

/// Opens the store of a state directory.
pub fn open(
    media: Arc<dyn Media>,
    dir: StateDir,
    context: OpenContext<'_>,
) -> Result<Opened, OpenError> {
    let datafiles = dir.datafiles();
    media
        .create_dir_all(&datafiles)
        .map_err(|source| io_error("create", &datafiles, source))?;
    let names = local_names(&media, &dir)?;
    parity::prepare_dir(&*media, &dir, &names);
    parity::repair_for_start(&media, &dir)?;
    let last_local = names.iter().map(|name| name.id).max().unwrap_or_default();
    let last = last_local.max(context.last_known_id);
    let synced = synced_point::read(&media, &dir)
        .map_err(|source| io_error("read", &dir.synced_point(), source))?;
    let mut scan = Scan {
        media: Arc::clone(&media),
        dir: dir.clone(),
        synced,
        context,
        catalog: Catalog::default(),
        open_data: BTreeMap::new(),
        named: BTreeSet::new(),
        report: OpenReport::default(),
    };
    scan.load_closed(&names, last)?;
    scan.load_open_data(&names)?;
    scan.check_synced(&names)?;
    let journals = scan.cut_journals(&names)?;
    scan.seal_data()?;
    scan.seal_journals(journals, last)?;
    // The synced point is no longer needed: nothing is open, and each sealed datafile records its own end.
    synced_point::forget(&media, &dir)
        .map_err(|source| io_error("remove", &dir.synced_point(), source))?;
    // Journals may have been dropped.
    parity::prepare_dir(&*media, &dir, &local_names(&media, &dir)?);
    let Scan {
        catalog, report, ..
    } = scan;
    let sealed: Vec<Arc<LocalFile>> = catalog
        .all()
        .into_iter()
        .filter(|file| file.name.stage == Stage::Sealed)
        .collect();
    let (store, events) = LocalStore::assemble(media, dir, context.settings, last.next(), catalog);
    // Announce data first, because a meta datafile must enter the push queue after all data that it refers to.
    let (data, meta): (Vec<_>, Vec<_>) = sealed
        .into_iter()
        .partition(|file| file.name.stream == Stream::Data);
    for file in data.into_iter().chain(meta) {
        store.announce_sealed(file);
    }
    Ok(Opened {
        store,
        events,
        report,
    })
}

/// Names of all local datafiles, by id.
pub fn local_names(
    media: &Arc<dyn Media>,
    dir: &StateDir,
) -> Result<Vec<DatafileName>, StoreError> {
    names_in(media, &dir.datafiles())
}

/// Names of all datafiles in a directory, by id; none if the directory does not exist.
pub fn names_in(media: &Arc<dyn Media>, path: &Path) -> Result<Vec<DatafileName>, StoreError> {
    let listed = match media.list(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        listed => listed.map_err(|source| io_error("list", path, source))?,
    };
    let mut names: Vec<DatafileName> = listed
        .iter()
        .filter_map(|name| DatafileName::parse(name))
        .collect();
    names.sort();
    Ok(names)
}

impl Scan<'_> {
    fn load_closed(&mut self, names: &[DatafileName], last: DatafileId) -> Result<(), OpenError> {
        for name in names.iter().filter(|name| name.stage != Stage::Open) {
            let path = self.dir.datafile(*name);
            let open = self.media.open(&path, OpenMode::Read);
            let bytes = open
                .and_then(|file| file.length())
                .map_err(|source| io_error("open", &path, source))?;
            let bytes = match name.stream {
                Stream::Data => self.sealed_bytes(name.id).unwrap_or(bytes),
                Stream::Meta => bytes,
            };
            let checkpoint = match (name.stream, name.stage) {
                (Stream::Meta, Stage::Sealed) => self.check_sealed_meta(name.id, &path)?,
                _ => false,
            };
            self.catalog.insert(LocalFile {
                name: *name,
                bytes,
                first_byte_ms: modified_ms(&path),
                barrier: last,
                checkpoint,
                dead: Vec::new(),
                copies: false,
                is_new: false,
                staged_in: None,
                usage: Mutex::new(Usage::written_earlier()),
            });
        }
        Ok(())
    }

    fn load_open_data(&mut self, names: &[DatafileName]) -> Result<(), OpenError> {
        for name in names
            .iter()
            .filter(|name| (name.stream, name.stage) == (Stream::Data, Stage::Open))
        {
            let path = self.dir.datafile(*name);
            let file = self
                .media
                .open(&path, OpenMode::ReadWrite)
                .map_err(|source| io_error("open", &path, source))?;
            let length = file
                .length()
                .map_err(|source| io_error("measure", &path, source))?;
            self.open_data.insert(
                name.id,
                OpenDatafile {
                    path,
                    file,
                    length,
                    used: 0,
                },
            );
        }
        Ok(())
    }

    fn remove(&self, path: &Path) -> Result<(), OpenError> {
        let removed = self
            .media
            .remove(path)
            .and_then(|()| self.media.sync_dir(&self.dir.datafiles()));
        Ok(removed.map_err(|source| io_error("remove", path, source))?)
    }

    fn account(&mut self, extents: &[DataExtent]) {
        for extent in extents {
            if let Some(open) = self.open_data.get_mut(&extent.datafile) {
                open.used = open.used.max(extent.offset + u64::from(extent.bytes));
            }
        }
    }

    fn seal_data(&mut self) -> Result<(), OpenError> {
        for (id, open) in std::mem::take(&mut self.open_data) {
            parity::remove(&*self.media, &self.dir, id);
            self.report.data_bytes_cut += open.length - open.used.min(open.length);
            if open.used == 0 {
                self.remove(&open.path)?;
                continue;
            }
            let fail = |step| move |source| (step, source);
            let sealed = open
                .file
                .truncate(open.used)
                .map_err(fail("truncate"))
                .and_then(|()| renew(open.file.as_ref(), open.used).map_err(fail("write again")))
                .and_then(|sums| open.file.sync_data().map(|()| sums).map_err(fail("sync")));
            let (sums, parity) =
                sealed.map_err(|(step, source)| io_error(step, &open.path, source))?;
            if let Some(side) = parity::open(&*self.media, &self.dir, id) {
                parity.store(&*side);
            }
            write_page_sums(&self.media, &self.dir, id, open.used, &sums)?;
            self.seal(id, Stream::Data, &open.path, open.used, DatafileId(0))?;
        }
        Ok(())
    }

    fn seal_journals(
        &mut self,
        journals: Vec<(DatafileId, Datafile)>,
        last: DatafileId,
    ) -> Result<(), OpenError> {
        for (id, mut journal) in journals {
            let path = journal.path().to_owned();
            journal.keep_parity(&*self.media, &self.dir.parity(id));
            journal
                .trim()
                .and_then(|()| journal.mark())
                .map_err(|error| datafile_error("seal", &path, error))?;
            self.seal(id, Stream::Meta, &path, journal.len(), last)?;
        }
        Ok(())
    }

    fn seal(
        &mut self,
        id: DatafileId,
        stream: Stream,
        path: &Path,
        bytes: u64,
        barrier: DatafileId,
    ) -> Result<(), OpenError> {
        let name = DatafileName {
            id,
            stream,
            stage: Stage::Sealed,
        };
        let first_byte_ms = modified_ms(path);
        let to = self.dir.datafile(name);
        let renamed = self
            .media
            .rename(path, &to)
            .and_then(|()| self.media.sync_dir(&self.dir.datafiles()));
        renamed.map_err(|source| io_error("rename", path, source))?;
        let checkpoint = false;
        let dead = Vec::new();
        self.catalog.insert(LocalFile {
            name,
            bytes,
            first_byte_ms,
            barrier,
            checkpoint,
            dead,
            copies: false,
            is_new: false,
            staged_in: None,
            usage: Mutex::new(Usage::written_earlier()),
        });
        self.report.sealed.push(id);
        Ok(())
    }
}

/// Writes all bytes again and returns their checksums and parity. After a failed sync the kernel may have marked pages
/// as clean that it could not write: such pages can still be read, but no later sync would store them.
fn renew(file: &dyn MediaFile, bytes: u64) -> std::io::Result<(Vec<u32>, PageParity)> {
    let mut parity = PageParity::default();
    let mut sums = PageSums::new();
    let mut buf = vec![0; SUM_BYTES];
    let mut at = 0;
    while at < bytes {
        let now = usize::try_from(bytes - at)
            .unwrap_or(usize::MAX)
            .min(SUM_BYTES);
        file.read_exact_at(&mut buf[..now], at)?;
        file.write_all_at(&buf[..now], at)?;
        sums.append(&buf[..now]);
        parity.append(&buf[..now], &|page| sums.page(usize::try_from(page).ok()?));
        at += now as u64;
    }
    Ok((sums.to_vec(), parity))
}

/// Writes the page checksums of a datafile beside it, durably.
pub fn write_page_sums(
    media: &Arc<dyn Media>,
    dir: &StateDir,
    id: DatafileId,
    bytes: u64,
    sums: &[u32],
) -> Result<(), StoreError> {
    let path = dir.page_sums(id);
    let parent = dir.datafiles();
    super::sealer::write_side_file(media, &path, bytes, sums)
        .map_err(|source| io_error("write", &path, source))?;
    media
        .sync_dir(&parent)
        .map_err(|source| io_error("sync directory", &parent, source))
}

const NOT_VERIFIED: &str = "a frame does not verify";
const CUT_OFF: &str = "its end is missing";

fn damaged_journal(path: &Path, offset: u64, what: &'static str) -> OpenError {
    OpenError::DamagedJournal {
        path: path.display().to_string(),
        offset,
        what,
    }
}

fn journal_error(path: &Path, error: DatafileError) -> OpenError {
    match error {
        DatafileError::Damaged { offset, .. } => damaged_journal(path, offset, NOT_VERIFIED),
        DatafileError::NoHeader { .. } | DatafileError::Foreign { .. } => {
            damaged_journal(path, 0, "its header does not verify")
        }
        other => OpenError::Store(datafile_error("open", path, other)),
    }
}

/// Returns when the file was last written. After a restart, this is the best estimate for the time of its first byte.
fn modified_ms(path: &Path) -> u64 {
    std::fs::metadata(path)
        .and_then(|meta| meta.modified())
        .ok()
        .and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok())
        .map_or_else(now_ms, millis)
}
