//! Lets a recovery read the backends whose directories the user has given, if their agents do not run.

use crate::disks::failure;
use crate::disks::find::FoundBackend;
use crate::output::print;
use crate::progress;
use anyhow::bail;
use futures::future::join_all;
use qsfs_metad::label::ClusterLabel;
use qsfs_proto::api::Backend;
use qsfs_recovery::internal::{PieceIndex, escaped};
use qsfs_shards::ShardClients;
use std::path::Path;
use std::sync::Arc;
use tokio::task::block_in_place;

/// Returns clients for the backends of the label. `scratch` is where the index of the directories is created, and must
/// outlive the clients.
///
/// An agent that answers comes first, because the directory may be an old copy, and the records must describe what the
/// agent will serve.
pub(crate) async fn clients(
    label: &ClusterLabel,
    backends: &[Backend],
    directories: &[FoundBackend],
    scratch: &Path,
) -> anyhow::Result<ShardClients> {
    let mut clients = label.clients(backends)?;
    let given = match_backends(backends, directories)?;
    let answers = async |(backend, _): &(&Backend, _)| {
        let info = async { clients.client(backend.id)?.nsinfo().await };
        info.await.is_ok()
    };
    let answering = join_all(given.iter().map(answers)).await;
    let silent = given.into_iter().zip(answering);
    let silent: Vec<_> = silent
        .filter_map(|(given, answers)| (!answers).then_some(given))
        .collect();
    if silent.is_empty() {
        return Ok(clients);
    }
    let files: Vec<_> = silent.iter().map(|(_, found)| found.files()).collect();
    let _ = std::fs::remove_dir_all(scratch);
    let index = PieceIndex::new(&files, None, scratch).map_err(failure)?;
    let bar = progress::items("reading disks", 0);
    let indexed = block_in_place(|| index.update(&|files| bar.inc_length(files), &|| bar.inc(1)));
    bar.finish_and_clear();
    indexed.map_err(failure)?;
    let index = Arc::new(index);
    for (at, (backend, found)) in silent.into_iter().enumerate() {
        let dir = escaped(&found.dir);
        print(&format!("backend {} is read from {dir}\n", backend.id))?;
        clients.read_from(backend.id, index.source_of(at));
    }
    print(&crate::disks::describe_damage(&index))?;
    Ok(clients)
}

/// Pairs the directories with their backends.
fn match_backends<'a>(
    backends: &'a [Backend],
    directories: &'a [FoundBackend],
) -> anyhow::Result<Vec<(&'a Backend, &'a FoundBackend)>> {
    let mut pairs: Vec<(&Backend, &FoundBackend)> = Vec::new();
    for found in directories {
        let dir = escaped(&found.dir);
        let Some(backend) = backends.iter().find(|backend| found.is(backend)) else {
            print(&format!(
                "{dir} is not used, because the label lists no such backend; `qsfs extract` reads it all the same\n"
            ))?;
            continue;
        };
        if let Some((_, other)) = pairs.iter().find(|(known, _)| known.id == backend.id) {
            bail!(
                "{} and {dir} are copies of backend {}; give only the one that its agent will use",
                escaped(&other.dir),
                backend.id
            );
        }
        pairs.push((backend, found));
    }
    Ok(pairs)
}
