//! Pieces that are read without a running agent, such as those in the directory of a backend.

use crate::PieceFault;
use bytes::Bytes;
use futures::future::BoxFuture;
use qsfs_zdb::client::{ClientError, ScanPage};
use qsfs_zstor::piece::{PieceHeader, PieceKey};

/// Stands in for the reads of a backend in [`crate::ShardClients`].
pub trait PieceSource: Send + Sync {
    /// Reads a piece and verifies its checksums. Returns its header and its payload.
    fn piece(&self, key: PieceKey) -> BoxFuture<'_, Result<(PieceHeader, Bytes), PieceFault>>;

    /// Reads the value of a piece even if it is damaged, with zeros where the disk cannot be read.
    fn unverified(&self, key: PieceKey) -> BoxFuture<'_, Option<Bytes>>;

    /// Reads the first bytes of a piece, which should be its header.
    fn start(&self, key: PieceKey) -> BoxFuture<'_, Result<Bytes, PieceFault>>;

    /// Lists the pieces after the cursor of the former page. Returns `None` at the end.
    fn scan(&self, cursor: Option<&[u8]>) -> Result<Option<ScanPage>, ClientError>;

    /// Returns about how many pieces a scan lists.
    fn pieces(&self) -> u64;

    /// Returns a number that changes with the pieces, so that a saved scan continues only over the same pieces.
    fn fingerprint(&self) -> u64;
}
