//! Notifications: a metadata node sends findings and grave events to a webhook or a command, in the words of the web
//! page.
//!
//! ```text
//! status, audit log -> watcher -> outbox (what is news) -> sender (who sends, and when) -> webhook or command
//! ```
//!
//! The destination is a setting of the node, in its data directory. So the admin's cluster file can neither redirect
//! nor silence notifications, and cannot make a node run a program.
//!
//! This crate is a part of the program `qsfs`, and offers nothing to other programs.

mod destination;
#[doc(hidden)]
pub mod internal;
mod message;
mod news;
mod node_environment;
mod outbox;
mod refusal;
mod sandbox;
mod sender;
mod settings;
mod start;
mod watcher;
mod webhook;
mod wording;
