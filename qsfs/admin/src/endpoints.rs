//! Addresses of the metadata nodes that this machine knows.
//!
//! A kit lists the metadata nodes that existed when it was written. Nodes are replaced over time, until none of
//! the listed nodes is left. Connections that start from a kit therefore also try all other known addresses, and save
//! the current ones once a node has answered.
//!
//! ```text
//! cluster file + METADS + kit -> client -> current members -> METADS
//! ```
//!
//! The cluster file and the kit belong to the user and are not changed. A wrong address does no harm: a node
//! proves with its certificate that it belongs to the cluster.

use crate::connection::{self, ClusterConnection};
use anyhow::Context as _;
use qsfs_proto::api::MetadError;
use qsfs_proto::client::MetadClient;
use qsfs_proto::context::Context;
use qsfs_proto::identity::write_private;
use qsfs_volume::kit::RecoveryKit;

use std::path::PathBuf;

/// File in the state directory of a cluster with the last known addresses of its metadata nodes, as a JSON
/// list.
const ADDRESSES_FILE: &str = "metads.json";

/// Adds all addresses of the cluster that this machine or the kit knows.
pub fn with_known(context: Context, kit: Option<&RecoveryKit>) -> Context {
    let kit = kit.filter(|kit| kit.cluster == context.cluster());
    let of_kit = kit.map_or(&[][..], |kit| &kit.endpoints);
    let saved = load_addresses(&context);
    // Put the newest addresses first, because trying an address without a node costs time.
    let mut all = context.endpoints().to_vec();
    for address in saved.iter().chain(of_kit) {
        if !all.contains(address) {
            all.push(address.clone());
        }
    }
    context.with_endpoints(all)
}

/// Returns the current addresses of the metadata nodes, and saves them for when the addresses in a kit or cluster file
/// are outdated.
pub async fn refresh(context: &Context, client: &MetadClient) -> Result<Vec<String>, MetadError> {
    let members = client.members().await?;
    let mut addresses: Vec<String> = members.into_iter().map(|member| member.address).collect();
    addresses.sort_unstable();
    if let Err(error) = save_addresses(context, &addresses) {
        tracing::debug!(error = %format!("{error:#}"), "cannot save the addresses of the metadata nodes");
    }
    Ok(addresses)
}

/// Returns the addresses for a new kit. If the cluster does not answer, the kit is still written, with the known
/// addresses and a warning.
pub async fn for_kit(
    connection: &ClusterConnection,
    old: Option<&RecoveryKit>,
    warn: impl Fn(&str),
) -> Vec<String> {
    match connection.members().await {
        Ok(members) => members.into_iter().map(|member| member.address).collect(),
        Err(error) => {
            let known = with_known(connection.context().clone(), old)
                .endpoints()
                .to_vec();
            warn(&format!(
                "the cluster does not answer ({error:#}), so the kit lists the metadata nodes known on this machine, \
                 which may be outdated: {}; write a new kit with `qsfs key export-kit` when the cluster answers",
                known.join(", ")
            ));
            known
        }
    }
}

/// Advice to append to an error when no node answered at `tried`.
pub fn unreachable_advice(tried: &[String], cluster_file: Option<&PathBuf>) -> String {
    let tried = tried.join(", ");
    let other = match cluster_file {
        Some(file) => format!("add the address of a current one to `endpoints` in {}", file.display()),
        None => "make this machine a client (`qsfs token create --role client` there, `qsfs client join --token-file \
                 FILE` here) and use the same kit again"
            .to_owned(),
    };
    format!(
        "; tried {tried}. If the metadata nodes were replaced, use a newer kit (run `qsfs key export-kit VOLUME \
         --kit FILE` on a machine that reaches them), or {other}"
    )
}

fn load_addresses(context: &Context) -> Vec<String> {
    let read = || {
        let text = std::fs::read(connection::state_dir(context).ok()?.join(ADDRESSES_FILE)).ok()?;
        serde_json::from_slice(&text).ok()
    };
    read().unwrap_or_default()
}

/// Saves the addresses atomically.
fn save_addresses(context: &Context, addresses: &[String]) -> anyhow::Result<()> {
    if load_addresses(context) == addresses {
        return Ok(());
    }
    let dir = connection::state_dir(context)?;
    std::fs::create_dir_all(&dir).with_context(|| format!("creating {}", dir.display()))?;
    write_private(&dir.join(ADDRESSES_FILE), &serde_json::to_vec(addresses)?)?;
    Ok(())
}
