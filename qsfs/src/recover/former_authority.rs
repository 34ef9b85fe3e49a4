//! Keeps a restore or a recovery from bringing back a certificate authority that was replaced.
//!
//! A backup cannot know what has happened after it. But the nodes that it names may show a newer authority, and so may
//! the files of this machine.

use crate::output::print;
use anyhow::{Context as _, bail};
use futures::future::join_all;
use qsfs_metad::state::State;
use qsfs_metad::state::kv::MemoryKv;
use qsfs_proto::api::Intent;
use qsfs_proto::context::Context;
use qsfs_proto::internal::AuthorityFacts;
use qsfs_volume::kit::RecoveryKit;
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

/// The time in which a node must show its certificate. That takes up to four round trips, each of 2.6 s on the
/// worst supported link when it is busy.
const ANSWER_WITHIN: Duration = Duration::from_secs(15);

/// Names the authority of a backup or a label, and refuses it if a newer one is found.
pub(super) async fn check(
    setup: &State<MemoryKv>,
    kits: &[RecoveryKit],
    cluster_file: Option<&Path>,
) -> anyhow::Result<()> {
    let cluster = setup.cluster()?.context("the metadata names no cluster")?;
    let own = AuthorityFacts::from_pem(&cluster.ca_pem)?;
    let mut backends = setup.backends()?;
    backends.retain(|backend| backend.address.tls && backend.intent != Intent::Retire);
    let mut addresses: BTreeSet<_> = backends
        .into_iter()
        .map(|backend| backend.address.endpoint)
        .collect();
    addresses.extend(setup.members()?.into_iter().map(|member| member.address));
    let ask = async |address: String| {
        let shown = tokio::time::timeout(
            ANSWER_WITHIN,
            AuthorityFacts::shown_at(&address, cluster.id),
        )
        .await;
        Some((format!("the node at {address}"), shown.ok()??))
    };
    let nodes = join_all(addresses.into_iter().map(ask)).await;
    let files = kits
        .iter()
        .map(|kit| (format!("the kit of {}", kit.volume), kit.context()))
        .chain(Context::find(cluster_file).map(|file| ("the cluster file".to_owned(), file)))
        .filter(|(_, file)| file.cluster() == cluster.id)
        .map(|(witness, file)| (witness, file.identity().authority()));
    let mut known = files.chain(nodes.into_iter().flatten());
    if let Some((witness, newer)) = known.find(|(_, other)| other.is_newer_than(&own)) {
        bail!(
            "this metadata has the {own}, which was replaced: {witness} has the {newer}. Use a backup or a label from \
             after that, or add --replace-authority={}",
            newer.signatures
        );
    }
    print(&format!(
        "this metadata has the {own}; if its key was stolen or replaced, add --replace-authority\n"
    ))
}
