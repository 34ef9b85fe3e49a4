//! How a session begins: from a `plan`, with the cluster (`inputs`), without it (`offline`), or from the session of
//! another process (`suspension`).

pub(super) mod continuation;
pub(super) mod inputs;
pub(super) mod inventory;
pub(super) mod offline;
pub(super) mod plan;
pub(super) mod suspension;
