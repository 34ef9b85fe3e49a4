//! The id of a mutation, by which metad recognizes a repeated request.

use qsfs_zstor::id::ClientId;
use serde::{Deserialize, Serialize};

/// Identifies a mutation, so that it is applied exactly once. A repeated request gets the first answer again.
///
/// Every `MetadClient` has a random `session`, whose sequence numbers start at 1 and rise by 1 per mutation. Several
/// mutations may be in flight and arrive in any order. The service stores answers by (client, session, sequence). It
/// may forget those of a session below `oldest_pending`, and must refuse a sequence below an `oldest_pending` that it
/// has seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestId {
    /// Id from the state directory of a client, or another id of the process.
    pub client: ClientId,
    /// Random id of one `MetadClient` in that process.
    pub session: u64,
    /// Number of the mutation within the session.
    pub sequence: u64,
    /// Lowest sequence of the session for which the client still waits.
    pub oldest_pending: u64,
}
