//! Which metads belong to the cluster, and how a process joins, leaves or comes back.
//!
//! - [`members`]: keeps Raft's voters equal to the members in the state; removes a member, transfers the leadership
//! - `join`: turns a join token and a signing request into a certificate, for every role
//! - `names`: the names under which clients and metadata nodes are listed and fenced
//! - `removal`: lets a node detect that it was removed
//! - [`rejoin`]: replaces a node whose log or state is damaged by a new member in the same directory

pub(crate) mod join;
pub mod members;
pub(crate) mod names;
pub mod rejoin;
pub(crate) mod removal;
