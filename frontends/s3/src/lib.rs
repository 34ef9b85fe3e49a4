//! The S3 gateway: serves the top directories of a volume as buckets, and the files in them as objects.
//!
//! ```text
//! server -> service -> request or form (signature) -> s3s (routing, XML) -> access -> api -> store -> VolumeCalls
//! ```
//!
//! A gateway is one of the shared mounts of its volume, and has no state of its own. Objects, uploads, settings and
//! access keys are all in the volume, so any gateway can answer any request. An object gets its name, its contents and
//! its metadata in one operation of the journal.
//!
//! [`Gateway`] is the entry point. `docs/internals/s3.md` explains the mapping.

mod access;
mod access_rules;
mod allowance;
mod api;
mod checksum;
mod conditions;
mod connections;
mod cors;
mod error;
mod form;
mod grants;
mod guard;
mod interim;
mod key;
mod lifecycle;
mod listing;
mod metadata;
mod protocol;
mod public_objects;
mod request;
mod request_body;
mod server;
mod service;
mod store;
mod tls;

pub use s3s::path::check_bucket_name as is_bucket_name;
pub use server::{CONNECTIONS_MAX, Gateway, GatewayOptions};
pub use tls::{CertificateFileError, CertificateFiles};
