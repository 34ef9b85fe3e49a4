//! Collects what a client learns about the addresses of its cluster, and saves it.
//!
//! Files are touched only when there is news, or when no node has answered. A disk that hangs delays a call by at most
//! [`SAVE_WAIT_MAX`].

use crate::addresses::{AddressFiles, LearnedAddresses, digest};
use qsfs_zstor::id::ClusterId;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

/// How long a call waits for its news to be saved. A command may end right after the call.
const SAVE_WAIT_MAX: Duration = Duration::from_secs(1);
/// The pause after the news could not be saved.
const SAVE_AGAIN_AFTER: Duration = Duration::from_secs(60);

pub(crate) struct AddressBook {
    cluster: ClusterId,
    pub(super) files: OnceLock<AddressFiles>,
    /// Whether the caller saves the addresses itself.
    pub(super) follows_members: AtomicBool,
    /// How the user can give a new address, for the error of a call that has reached no node.
    pub(super) advice: OnceLock<String>,
    state: Mutex<BookState>,
    /// Held while the files are used, so that older knowledge is never saved after newer.
    turn: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
struct BookState {
    learned: LearnedAddresses,
    /// The time of the last restore and the applied index of the node that has told the members.
    told_at: (u64, u64),
    /// When to save; `None` if there is no news.
    save_at: Option<Instant>,
    /// What the files had when they were read again.
    reloaded: Vec<String>,
}

impl AddressBook {
    pub(crate) fn new(cluster: ClusterId) -> Arc<Self> {
        Arc::new(Self {
            cluster,
            files: OnceLock::new(),
            follows_members: AtomicBool::new(false),
            advice: OnceLock::new(),
            state: Mutex::default(),
            turn: Arc::default(),
        })
    }

    pub(crate) fn learned(&self) -> LearnedAddresses {
        self.lock().learned.clone()
    }

    /// The digest of the known members, if this client wants to hear of changes because they are saved.
    pub(super) fn wanted_digest(&self) -> Option<u64> {
        let is_wanted = self.files.get().is_some() || self.follows_members.load(Ordering::Relaxed);
        is_wanted.then(|| digest(self.lock().learned.members()))
    }

    /// Takes the members that a node has told, unless a node with a later state has told them before. Returns whether
    /// they have changed.
    pub(crate) fn note_members(&self, members: Vec<String>, told_at: (u64, u64)) -> bool {
        let mut state = self.lock();
        if told_at < state.told_at {
            return false;
        }
        state.told_at = told_at;
        let has_changed = state.learned.set_members(members);
        if has_changed {
            state.save_at = Some(Instant::now());
        }
        has_changed
    }

    pub(super) fn note_answer(&self, address: &str) {
        let mut state = self.lock();
        if state.learned.note_answer(address) {
            state.save_at = Some(Instant::now());
        }
    }

    pub(super) fn note_failure(&self, address: &str) {
        self.lock().learned.note_failure(address);
    }

    /// Saves the news, if there is any.
    pub(super) async fn save(self: &Arc<Self>) {
        let Some(files) = self.files.get() else {
            return;
        };
        let due = self.lock().save_at.take_if(|at| *at <= Instant::now());
        if due.is_none() {
            return;
        }
        let book = Arc::clone(self);
        let files = files.clone();
        let saving = spawn_blocking(move || {
            let _turn = book.turn.blocking_lock();
            if let Err(error) = files.keep(book.cluster, &book.learned()) {
                tracing::debug!(%error, "cannot save the addresses of the metadata nodes");
                let again = Instant::now() + SAVE_AGAIN_AFTER;
                book.lock().save_at.get_or_insert(again);
            }
        });
        // After the time limit, the task goes on in the background.
        let _ = timeout(SAVE_WAIT_MAX, saving).await;
    }

    /// Reads the files again in the background, because another process may have been given the new address.
    pub(super) fn reload(self: &Arc<Self>) {
        if let Some(files) = self.files.get().cloned()
            && let Ok(turn) = Arc::clone(&self.turn).try_lock_owned()
        {
            let book = Arc::clone(self);
            spawn_blocking(move || {
                let addresses = files.load(book.cluster);
                book.lock().reloaded = addresses;
                drop(turn);
            });
        }
    }

    /// Returns the result of [`Self::reload`], once.
    pub(super) fn take_reloaded(&self) -> Vec<String> {
        std::mem::take(&mut self.lock().reloaded)
    }

    fn lock(&self) -> MutexGuard<'_, BookState> {
        // A panic under the lock cannot leave the state inconsistent.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
