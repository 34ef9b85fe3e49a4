//! Writes a state, so that no sweep of another copier can take its objects.
//!
//! Both sides first store a mark and then list the marks. So at least one of them sees the other: a sweep then deletes
//! nothing, and a copier that sees a new sweep lists the objects again. A copier acts on its mark for only half of the
//! mark's life. The age of a mark is taken from the target's clock, by comparing it with our own new mark.

use super::Copier;
use crate::error::MirrorError;
use crate::format::catalog::{Catalog, CopierMark, MARK_LIFE_MS};
use crate::format::object::MirroredDatafile;
use crate::format::state::{DatafileList, MirrorState, StateFile, TextCopy, TextHash, lists_of};
use crate::target::TargetClock;
use bytes::Bytes;
use qsfs_proto::clock::{millis, now_ms};
use std::time::Duration;
use tokio::time::Instant;

/// B2 may carry out two calls on one key in the wrong order, unless this time lies between them.
const SAME_KEY_PAUSE: Duration = Duration::from_secs(1);

/// A mark that this copier has stored, and the catalog after that.
pub(super) struct PlacedMark {
    pub(super) catalog: Catalog,
    /// When the mark was stored, by the target's clock.
    pub(super) target_ms: u64,
    placed_at: Instant,
    placed_ms: u64,
    stored_at: Instant,
}

impl PlacedMark {
    /// Returns for how much longer the copier may act on the mark. Only the time of day shows that the machine slept.
    pub(super) fn time_left(&self) -> Duration {
        let age_ms = millis(self.placed_at.elapsed()).max(now_ms().saturating_sub(self.placed_ms));
        Duration::from_millis((MARK_LIFE_MS / 2).saturating_sub(age_ms))
    }
}

impl Copier {
    pub(super) async fn place_mark(
        &self,
        mark: CopierMark,
        text: String,
    ) -> Result<PlacedMark, MirrorError> {
        let placed_at = Instant::now();
        let placed_ms = now_ms();
        self.mirror.put_text(&mark.path(), text).await?;
        let stored_at = Instant::now();
        let catalog = self.mirror.catalog().await?;
        let target_ms = *catalog.marks.get(&mark).ok_or(MirrorError::Inconsistent)?;
        Ok(PlacedMark {
            catalog,
            target_ms,
            placed_at,
            placed_ms,
            stored_at,
        })
    }

    /// Deletes a mark if that is possible. One that stays only costs a wait or another check.
    pub(super) async fn remove_mark(&self, mark: CopierMark) {
        if let Err(error) = self.mirror.target.delete(&mark.path()).await {
            tracing::debug!(%error, "cannot delete a mark");
        }
    }

    /// Deletes a mark that this copier has just stored.
    pub(super) async fn end_mark(&self, mark: CopierMark, placed: &PlacedMark) {
        if self.mirror.target.clock() == TargetClock::Independent {
            tokio::time::sleep_until(placed.stored_at + SAME_KEY_PAUSE).await;
        }
        self.remove_mark(mark).await;
    }

    /// Writes the state of the inventory, whose objects were uploaded. Returns false if the pass must be repeated.
    pub(super) async fn publish(&mut self) -> Result<bool, MirrorError> {
        let state = self.inventory.state();
        self.put_lists(&state).await?;
        if self.holdings.newest.as_ref() == Some(&state) {
            return Ok(true);
        }
        // A first copy may have taken weeks, and no state would have shown that the target was emptied meanwhile.
        if self.holdings.catalog.states.is_empty() {
            self.holdings.objects = Vec::new();
            self.holdings.is_listed = false;
            self.holdings.objects = self.mirror.objects().await?;
            self.holdings.is_listed = true;
            if !self
                .inventory
                .datafiles
                .iter()
                .all(|datafile| self.holdings.has(datafile) || self.left_out.contains_key(datafile))
            {
                return Ok(false);
            }
        }
        let text = state.encode(&self.inventory.volume);
        let file = StateFile {
            // The owner may restore a lost state, so no new state gets its number.
            number: self.holdings.catalog.last_number().saturating_add(1),
            time_ms: self.inventory.time_ms / 1_000 * 1_000,
            bytes: self
                .inventory
                .datafiles
                .iter()
                .map(|datafile| datafile.bytes())
                .sum(),
            hash: TextHash::of(text.as_bytes()),
        };
        let mark = CopierMark::Begun(file);
        let placed = self
            .place_mark(mark, "A copier is writing this state.\n".to_owned())
            .await?;
        let may_write = self.may_write(&state, &placed).await;
        if matches!(may_write, Ok(true)) {
            let text = Bytes::from(text);
            for copy in TextCopy::BOTH {
                let path = copy.path(file);
                let writing = self.mirror.put_copy(&path, copy, text.clone());
                tokio::time::timeout(placed.time_left(), writing)
                    .await
                    .map_err(|_| MirrorError::Outrun)??;
                self.holdings.catalog.add(&path, placed.target_ms);
            }
            self.holdings.newest = Some(state);
            self.summary.is_new = true;
        }
        self.end_mark(mark, &placed).await;
        may_write
    }

    async fn put_lists(&mut self, state: &MirrorState) -> Result<(), MirrorError> {
        if state
            .lists
            .iter()
            .all(|list| self.holdings.has_list(list.hash))
        {
            return Ok(());
        }
        let mut lists: Box<dyn Iterator<Item = (DatafileList, String)> + Send> =
            Box::new(lists_of(&self.inventory.datafiles));
        for (list, text) in &mut lists {
            if self.holdings.has_list(list.hash) {
                continue;
            }
            let text = Bytes::from(text);
            for copy in TextCopy::BOTH {
                let path = copy.list_path(list.hash);
                self.mirror.put_copy(&path, copy, text.clone()).await?;
                self.holdings.lists.insert((list.hash, copy));
            }
        }
        Ok(())
    }

    /// Whether the objects that were listed or uploaded are certain to exist, and no newer state was written.
    async fn may_write(
        &mut self,
        state: &MirrorState,
        placed: &PlacedMark,
    ) -> Result<bool, MirrorError> {
        if !placed.catalog.is_like(&self.holdings.catalog) {
            return Ok(false);
        }
        for &mark in placed.catalog.marks.keys() {
            let CopierMark::Sweep(number) = mark else {
                continue;
            };
            if self.holdings.ended_sweeps.contains(&number) {
                continue;
            }
            if !placed.catalog.is_live(mark, placed.target_ms) {
                // Its copier has died, perhaps after it deleted something that we have listed.
                self.holdings.ended_sweeps.insert(number);
                self.holdings.is_listed = false;
                return Ok(false);
            }
            let doomed = match self.mirror.target.get(&mark.path(), None).await {
                Err(error) if error.is_loss() => return Ok(false),
                read => read?,
            };
            if String::from_utf8_lossy(&doomed)
                .lines()
                .any(|path| self.needs(state, path))
            {
                return Err(MirrorError::Swept);
            }
        }
        Ok(!placed.time_left().is_zero())
    }

    /// Whether the state of the inventory needs this original or spare.
    pub(super) fn is_in_inventory(&self, object: MirroredDatafile) -> bool {
        self.inventory
            .datafiles
            .binary_search(&object.original())
            .is_ok()
            && !self.holdings.is_superseded(object)
    }

    /// Whether the state of the inventory needs the file at this path. A damaged path may stand for any file.
    fn needs(&self, state: &MirrorState, path: &str) -> bool {
        match (
            MirroredDatafile::parse_path(path),
            TextHash::parse_list_path(path),
        ) {
            (Some(object), _) => self.is_in_inventory(object),
            (_, Some((hash, _))) => state.lists.iter().any(|list| list.hash == hash),
            (None, None) => true,
        }
    }
}
