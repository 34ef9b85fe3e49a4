//! Which metads belong to the cluster, and how a process joins, leaves or comes back.
//!
//! - [`members`]: keeps Raft's voters equal to the members in the state; removes a member, transfers the leadership
//! - `join`: turns a join token and a signing request into a certificate, for every role
//! - `preview`: answers a machine that is about to join
//! - `copies`: what the leader owes to the node of a second home, which does not vote
//! - `takeovers`: lets a node detect a second cluster, and stand down if that one has won
//! - `winner`: decides which of two clusters has won
//! - `merge`: decides which changes of the losing side hold again, and which are listed
//! - `own_admin`: the clients with which a node asks other nodes as an admin
//! - `readmission`: decides whether a node may join again without a token from the owner
//! - `names`: the names under which clients and metadata nodes are listed and fenced
//! - `moved_leader`: lets a leader hand over when its machine loses its address
//! - `removal`: lets a node detect that it was removed
//! - [`rejoin`]: replaces a node whose log or state is damaged by a new member in the same directory

pub(crate) mod copies;
pub(crate) mod join;
pub mod members;
pub(crate) mod merge;
pub(crate) mod moved_leader;
pub(crate) mod names;
pub(crate) mod own_admin;
pub(crate) mod preview;
pub(crate) mod readmission;
pub mod rejoin;
pub(crate) mod removal;
pub(crate) mod takeovers;
pub(crate) mod winner;
