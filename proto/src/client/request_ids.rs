//! Ids of the mutations of one client. metad recognizes a repeated mutation by its id.

use crate::server::RequestId;
use qsfs_zstor::id::ClientId;
use qsfs_zstor::random::os_random;
use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Assigns ids and knows which of them are pending.
pub(super) struct RequestIds {
    client: ClientId,
    session: u64,
    sequences: Mutex<SequenceNumbers>,
}

#[derive(Default)]
struct SequenceNumbers {
    newest: u64,
    pending: BTreeSet<u64>,
}

/// Id of a mutation in flight. Dropping it ends the mutation, however its call ends.
pub(super) struct PendingRequest<'a> {
    ids: &'a RequestIds,
    pub(super) id: RequestId,
}

impl Drop for PendingRequest<'_> {
    fn drop(&mut self) {
        self.ids.lock().pending.remove(&self.id.sequence);
    }
}

impl RequestIds {
    /// Starts a session with a random number.
    pub(super) fn new(client: ClientId) -> Self {
        Self {
            client,
            session: os_random(),
            sequences: Mutex::default(),
        }
    }

    /// Id of the client.
    pub(super) fn client(&self) -> ClientId {
        self.client
    }

    /// Assigns the next sequence number.
    pub(super) fn next(&self) -> PendingRequest<'_> {
        let mut sequences = self.lock();
        sequences.newest += 1;
        let sequence = sequences.newest;
        sequences.pending.insert(sequence);
        let oldest_pending = sequences.pending.first().copied().unwrap_or(sequence);
        let id = RequestId {
            client: self.client,
            session: self.session,
            sequence,
            oldest_pending,
        };
        PendingRequest { ids: self, id }
    }

    fn lock(&self) -> MutexGuard<'_, SequenceNumbers> {
        // A panic under the lock cannot leave the state inconsistent.
        self.sequences
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}
