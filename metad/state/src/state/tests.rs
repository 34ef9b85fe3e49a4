#![expect(clippy::unwrap_used, reason = "tests")]
//! Tests of `apply`: single cases, and random commands compared with a simple model.

mod access_rules;
mod audit;
mod breaks;
mod cases;
mod forks;
mod model;
mod removed_volumes;
mod retention;
mod retention_model;
mod stranded;
mod tails;
mod tombstones;

use super::command::{Command, Entry, MemberRow};
use super::kv::MemoryKv;
use super::{Outcome, State};
use crate::testing::{MemoryCluster, VOLUME, client, record, request};
use qsfs_types::api::{Applied, BackendAddress, ClusterSettings, Mutation};
use qsfs_zstor::id::{AgentId, BackendId, DatafileId, Epoch, MetadId, Stream};
use qsfs_zstor::record::{EncodingRecord, ShardState};
