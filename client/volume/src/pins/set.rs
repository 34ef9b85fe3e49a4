//! The pins of a mount with their data, and the decision when a tree is scanned again. All methods block.
//!
//! New data joins a pin through the edits of the namespace, at a cost that does not depend on the size of the tree.
//! Only a scan finds out what has left a tree. Scans are rationed by the time that the last one took.

use super::PinError;
use super::tree::{TreeData, resolve};
use crate::control::PinState;
use crate::data_ranges::DataRanges;
use qsfs_fs::filesystem::FileSystem;
use qsfs_fs::namespace::{Edits, Ino};
use qsfs_proto::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// The maximum number of pins. Every edit of the namespace is compared with each of them.
pub(super) const PINS_MAX: usize = 256;
/// The shortest pause between two scans of a tree.
const SCAN_PAUSE_MIN: Duration = Duration::from_secs(5);
/// A scan that only frees space waits this many times as long as the last scan took.
const TIDY_PAUSE_FACTOR: u32 = 1_000;
/// A scan without which data may be missing waits this many times as long as the last scan took.
const URGENT_PAUSE_FACTOR: u32 = 10;

/// Why a tree must be scanned again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ScanNeed {
    /// The pin may hold data that its files no longer use.
    Tidy,
    /// The pin may lack data, or its unused data does harm.
    Urgent,
}

#[derive(Debug)]
struct Pin {
    path: PathBuf,
    /// The inode at the path when the tree was last scanned.
    root: Option<Ino>,
    tree: TreeData,
    /// When the last scan began and ended. `None` before the first scan.
    scanned: Option<(Instant, Instant)>,
    need: Option<ScanNeed>,
}

impl Pin {
    fn new(path: PathBuf) -> Self {
        Self {
            path,
            root: None,
            tree: TreeData::default(),
            scanned: None,
            need: Some(ScanNeed::Urgent),
        }
    }

    fn next_scan(&self, now: Instant) -> Option<Instant> {
        let factor = match self.need? {
            ScanNeed::Tidy => TIDY_PAUSE_FACTOR,
            ScanNeed::Urgent => URGENT_PAUSE_FACTOR,
        };
        let after_pause = |(began, ended): (Instant, Instant)| {
            ended + SCAN_PAUSE_MIN.max((ended - began) * factor)
        };
        Some(self.scanned.map_or(now, after_pause))
    }

    /// Brings the pin up to date, and returns whether it has changed.
    fn update(
        &mut self,
        filesystem: &FileSystem,
        edits: &Edits,
        now: Instant,
        cancelled: &CancellationToken,
    ) -> Result<bool, PinError> {
        let root = resolve(filesystem, &self.path)?.map(|found| found.ino);
        let is_in_snapshot = root.is_some_and(|root| root.snapshot() != 0);
        let is_outdated = edits.incomplete || (edits.snapshots_moved && is_in_snapshot);
        if is_outdated {
            self.need = Some(ScanNeed::Urgent);
        }
        if root != self.root || self.next_scan(now).is_some_and(|due| due <= now) {
            if root.is_none() && self.root.is_some() {
                tracing::warn!(path = %self.path.display(), "a pinned path was removed or renamed");
            }
            return self.scan(filesystem, root, cancelled).map(|()| true);
        }
        let is_concerned = self.tree.apply(filesystem.namespace(), edits, cancelled)?;
        self.need = self.need.max(is_concerned.then_some(ScanNeed::Tidy));
        Ok(is_concerned || is_outdated)
    }

    fn scan(
        &mut self,
        filesystem: &FileSystem,
        root: Option<Ino>,
        cancelled: &CancellationToken,
    ) -> Result<(), PinError> {
        let began = Instant::now();
        let tree = root.map(|root| TreeData::scan(filesystem.namespace(), root, cancelled));
        self.scanned = Some((began, Instant::now()));
        self.root = root;
        self.tree = match tree.transpose() {
            // The snapshot was removed.
            Err(error) if error.kind() == ErrorKind::Stale => TreeData::default(),
            tree => tree?.unwrap_or_default(),
        };
        self.need = None;
        Ok(())
    }
}

/// A pin as other tasks see it.
#[derive(Debug)]
pub(super) struct PinView {
    pub(super) path: PathBuf,
    /// The state, unless it depends only on what is local.
    pub(super) state: Option<PinState>,
    pub(super) files: u64,
    pub(super) ranges: Arc<DataRanges>,
}

/// All pins as other tasks see them.
#[derive(Debug, Default)]
pub(super) struct PinsView {
    pub(super) pins: Vec<PinView>,
    /// The data to keep local. If not everything fits, older pins and older data come first.
    pub(super) kept: DataRanges,
    /// The blocks that `kept` takes in the cache.
    pub(super) kept_blocks: DataRanges,
    /// The size of the blocks of all pins.
    pub(super) bytes: u64,
    /// Whether no pin waits for a scan.
    pub(super) is_exact: bool,
}

/// The pins of a mount, from the oldest to the newest.
#[derive(Debug)]
pub(super) struct PinSet {
    filesystem: Arc<FileSystem>,
    cancelled: CancellationToken,
    /// The unit in which the cache keeps data.
    block_bytes: u64,
    pins: Vec<Pin>,
}

impl PinSet {
    /// Creates pins whose trees the first [`Self::update`] scans.
    pub(super) fn new(
        filesystem: Arc<FileSystem>,
        paths: Vec<PathBuf>,
        block_bytes: u64,
        cancelled: CancellationToken,
    ) -> Self {
        Self {
            filesystem,
            cancelled,
            block_bytes,
            pins: paths.into_iter().map(Pin::new).collect(),
        }
    }

    pub(super) fn paths(&self) -> Vec<PathBuf> {
        self.pins.iter().map(|pin| pin.path.clone()).collect()
    }

    /// Applies the edits of the namespace, and runs the scans that are due. Returns whether any pin has changed.
    pub(super) fn update(&mut self, now: Instant) -> bool {
        let namespace = self.filesystem.namespace();
        namespace.watch_edits(!self.pins.is_empty());
        let edits = namespace.take_edits();
        let mut has_changed = false;
        for pin in &mut self.pins {
            let updated = pin.update(&self.filesystem, &edits, now, &self.cancelled);
            has_changed |= updated.unwrap_or_else(|error| {
                if !self.cancelled.is_cancelled() {
                    tracing::warn!(path = %pin.path.display(), %error, "a pin cannot be updated; trying again soon");
                }
                pin.need = Some(ScanNeed::Urgent);
                pin.scanned = Some((now, Instant::now().max(now)));
                true
            });
        }
        has_changed
    }

    /// Returns when the next scan is due, or `None` if only an edit can make one necessary.
    pub(super) fn next_scan(&self, now: Instant) -> Option<Instant> {
        self.pins.iter().filter_map(|pin| pin.next_scan(now)).min()
    }

    /// Makes the pending scans urgent, because data that the files no longer use may be in the way.
    pub(super) fn hurry(&mut self) {
        for pin in &mut self.pins {
            pin.need = pin.need.and(Some(ScanNeed::Urgent));
        }
    }

    /// Adds a pin if all pins fit into `limit_bytes` and `save` accepts their paths. An existing pin is scanned again.
    pub(super) fn add(
        &mut self,
        path: PathBuf,
        limit_bytes: u64,
        save: impl FnOnce(&[PathBuf]) -> Result<(), PinError>,
    ) -> Result<(), PinError> {
        let known = self.pins.iter().position(|pin| pin.path == path);
        if known.is_none() && self.pins.len() >= PINS_MAX {
            return Err(PinError::TooMany);
        }
        // The collection of edits begins before the scan, so that no change falls between them.
        self.filesystem.namespace().watch_edits(true);
        let root = super::tree_root(&self.filesystem, &path)?;
        let mut pin = Pin::new(path);
        pin.scan(&self.filesystem, Some(root), &self.cancelled)?;
        if let Some(at) = known {
            self.pins[at] = pin;
            return Ok(());
        }
        self.check_room(&pin, limit_bytes)?;
        let mut paths = self.paths();
        paths.push(pin.path.clone());
        save(&paths)?;
        self.pins.push(pin);
        Ok(())
    }

    fn check_room(&mut self, new: &Pin, limit_bytes: u64) -> Result<(), PinError> {
        let blocks = new.tree.ranges.in_blocks(self.block_bytes);
        if check_fit(&new.path, &blocks, self.blocks(), limit_bytes).is_ok() {
            return Ok(());
        }
        // Do not refuse a pin because of data that the other pins no longer need.
        for pin in self.pins.iter_mut().filter(|pin| pin.need.is_some()) {
            let root = resolve(&self.filesystem, &pin.path)?.map(|found| found.ino);
            pin.scan(&self.filesystem, root, &self.cancelled)?;
        }
        check_fit(&new.path, &blocks, self.blocks(), limit_bytes)
    }

    /// Returns the blocks that all pins need in the cache.
    fn blocks(&self) -> DataRanges {
        let mut all = DataRanges::default();
        for pin in &self.pins {
            all.insert_all(&pin.tree.ranges.in_blocks(self.block_bytes));
        }
        all
    }

    /// Removes a pin if `save` accepts the remaining paths.
    pub(super) fn remove(
        &mut self,
        path: &Path,
        save: impl FnOnce(&[PathBuf]) -> Result<(), PinError>,
    ) -> Result<(), PinError> {
        let mut paths = self.paths();
        let Some(at) = paths.iter().position(|known| known == path) else {
            return Err(match paths.iter().find(|known| path.starts_with(known)) {
                Some(pin) => PinError::BelowPin(path.to_owned(), pin.clone()),
                None => PinError::NotPinned(path.to_owned()),
            });
        };
        paths.remove(at);
        save(&paths)?;
        self.pins.remove(at);
        Ok(())
    }

    pub(super) fn view(&self, limit_bytes: u64) -> PinsView {
        let mut view = PinsView {
            is_exact: self.pins.iter().all(|pin| pin.need.is_none()),
            ..PinsView::default()
        };
        let limit_bytes = limit_bytes - limit_bytes % self.block_bytes;
        let mut all_fit = true;
        for pin in &self.pins {
            let data = &pin.tree.ranges;
            let fits = view
                .kept_blocks
                .insert_up_to(&data.in_blocks(self.block_bytes), limit_bytes);
            all_fit &= fits;
            let left_out = match fits {
                true => DataRanges::default(),
                false => data.without(&view.kept_blocks).collect(),
            };
            for (datafile, range) in data.without(&left_out) {
                view.kept.insert(datafile, range);
            }
            let state = match (pin.root, pin.need) {
                _ if !fits => Some(PinState::TooLarge),
                (_, Some(ScanNeed::Urgent)) => Some(PinState::Scanning),
                (None, _) => Some(PinState::NotFound),
                (Some(_), _) => None,
            };
            view.pins.push(PinView {
                path: pin.path.clone(),
                state,
                files: pin.tree.files,
                ranges: Arc::clone(&pin.tree.ranges),
            });
        }
        view.bytes = match all_fit {
            true => view.kept_blocks.bytes(),
            false => self.blocks().bytes(),
        };
        view
    }
}

/// Fails unless the blocks of a path fit into `limit_bytes` together with the pinned blocks.
pub(super) fn check_fit(
    path: &Path,
    data: &DataRanges,
    mut pinned: DataRanges,
    limit_bytes: u64,
) -> Result<(), PinError> {
    pinned.insert_all(data);
    if pinned.bytes() <= limit_bytes {
        return Ok(());
    }
    Err(PinError::DoesNotFit {
        path: path.to_owned(),
        bytes: data.bytes(),
        other_bytes: pinned.bytes().saturating_sub(data.bytes()),
        limit_bytes,
    })
}
