//! Items of earlier releases, kept for programs that use them. Each is re-exported at its former path.

use qsfs_proto::context::Context;
use std::path::PathBuf;
use std::sync::OnceLock;

/// Only programs that call [`replace_with`] set this. QSFS itself never does.
static REPLACEMENT: OnceLock<Context> = OnceLock::new();

/// Makes this process use `context` instead of any cluster file. Only the first call has an effect.
#[deprecated = "give the context to `ClusterConnection::without_file`, or put it into the options of a volume"]
pub fn replace_with(context: Context) {
    REPLACEMENT.get_or_init(|| context);
}

pub(crate) fn replacement() -> Option<Context> {
    REPLACEMENT.get().cloned()
}

/// Advice to append to an error when no node answered at `tried`.
#[deprecated = "the error of a client from `Context::client` has the addresses and the advice"]
pub fn unreachable_advice(tried: &[String], cluster_file: Option<&PathBuf>) -> String {
    let file = cluster_file.map_or(String::new(), |file| {
        format!(", or add it to `endpoints` in {}", file.display())
    });
    format!(
        "; tried {}. If the cluster has moved, give the address of one metadata node with `--metad HOST:PORT`{file}",
        tried.join(", ")
    )
}
