//! `qsfs cache`: inspect, warm, pin, evict, export and discard the local data of a mount.

mod export;
pub(crate) mod fenced_data;
pub(crate) mod forks;
pub(crate) mod pins;
mod set_aside;
mod stranded;
mod write_behind;

use crate::output::{print, print_json};
use crate::units;
use anyhow::bail;
use clap::Subcommand;
use qsfs_admin::internal::ClusterChoice;
use qsfs_admin::status_text::{shared, tail};
use qsfs_volume::cache::ReadCacheStatus;
use qsfs_volume::control::{Client, Evicted, PinList, Report, requests};
use qsfs_volume::internal::{queue_bytes, stranded_trees};
use qsfs_volume::store::layout::StateDir;
use serde_json::json;
use std::path::{Path, PathBuf};

/// Subcommands of `qsfs cache`.
#[derive(Debug, Subcommand)]
pub(crate) enum CacheCommand {
    /// Show how much data is stored locally, how much of it is not pushed yet, and what a takeover left behind
    Status {
        /// Directory inside the mount
        #[arg(default_value = ".")]
        dir: PathBuf,
        /// State directory of a mount, which need not be mounted; shows only what a takeover left behind there
        #[arg(long, value_name = "DIR", conflicts_with = "dir")]
        state_dir: Option<PathBuf>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Fetch a file or tree into the cache. If it is interrupted, run it again to continue
    Warm(pins::WarmArguments),
    /// Keep a file or tree on the local disk, including what is added later; or list the pins
    Pin(pins::PinArguments),
    /// Remove a pin. The data stays in the cache until it is evicted
    Unpin {
        /// The pinned path, which need not exist any more
        path: PathBuf,
    },
    /// List the files that a takeover has left stranded, or copy them to a directory
    Export(export::ExportArguments),
    /// Give up the changes that a takeover has left stranded
    Discard(stranded::DiscardArguments),
    /// Keep the unpushed changes of a damaged state directory aside, so that its mount can start
    SetAside(set_aside::SetAsideArguments),
    /// Delete local copies of committed data, and drop the kernel's cached pages
    Evict {
        /// Directory inside the mount
        dir: PathBuf,
        /// Delete all copies that are committed (required)
        #[arg(long)]
        all: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

pub(crate) async fn run(command: &CacheCommand, cluster: &ClusterChoice) -> anyhow::Result<()> {
    match command {
        CacheCommand::Warm(arguments) => pins::warm(arguments).await,
        CacheCommand::Pin(arguments) => pins::pin(arguments).await,
        CacheCommand::Unpin { path } => pins::unpin(path).await,
        CacheCommand::Export(arguments) => export::run(arguments, cluster).await,
        CacheCommand::Discard(arguments) => stranded::discard(arguments, cluster).await,
        CacheCommand::SetAside(arguments) => set_aside::run(arguments),
        CacheCommand::Status {
            state_dir: Some(state_dir),
            json,
            ..
        } => {
            if !state_dir.is_dir() {
                bail!("{} is not a state directory", state_dir.display());
            }
            let client = Client::new(StateDir::new(state_dir).control_socket());
            let is_mounted = client.call(requests::Report).await.is_ok();
            if !*json && !is_mounted {
                print(
                    &write_behind::describe_left_queue(&StateDir::new(state_dir))
                        .unwrap_or_default(),
                )?;
            }
            status(None, None, state_dir, *json)
        }
        CacheCommand::Status { dir, json, .. } => {
            let client = Client::find(dir)?;
            let report = client.call(requests::Report).await?;
            let pinned = pins::if_known(client.call(requests::Pins).await)?;
            status(Some(&report), pinned.as_ref(), &report.state_dir, *json)
        }
        CacheCommand::Evict { all: false, .. } => {
            bail!("--all is required: everything that is committed is evicted")
        }
        CacheCommand::Evict { dir, json, .. } => {
            let client = Client::find(dir)?;
            let evicted = client.call(requests::Evict).await?;
            if *json {
                return print_json("evicted", &evicted);
            }
            print(&describe_eviction(&evicted))
        }
    }
}

/// Prints the cache report of a mount, and the data that a takeover left in its state directory.
fn status(
    report: Option<&Report>,
    pinned: Option<&PinList>,
    state_dir: &Path,
    json: bool,
) -> anyhow::Result<()> {
    let kept = fenced_data::list(state_dir)?;
    if json {
        let mut cache = report.map_or(json!({}), |report| json!(report.cache));
        if let Some(report) = report {
            cache["tail"] = json!(report.tail);
            cache["follower"] = json!(report.follower);
            cache["offline"] = json!(report.offline);
            cache["shared"] = json!(report.shared);
            cache["fenced_by"] = json!(report.fenced_by);
            cache["backlog"] = json!(report.backlog);
            cache["limits"] = json!(report.limits);
            cache["pinned"] = json!(pinned);
        }
        cache["kept_aside"] = serde_json::to_value(&kept)?;
        cache["queue_bytes"] = json!(queue_bytes(&StateDir::new(state_dir)).unwrap_or(0));
        cache["stranded_trees"] = json!(
            stranded_trees(&StateDir::new(state_dir))
                .iter()
                .map(|tree| tree.to_string_lossy())
                .collect::<Vec<_>>()
        );
        return print_json("cache", &cache);
    }
    let mut text = report.map(describe).unwrap_or_default();
    if let Some((report, pinned)) = report.zip(pinned) {
        text.push_str(&pins::describe(pinned, &report.mountpoint));
    }
    print(&(text + &fenced_data::render(&kept, state_dir)))
}

fn describe(report: &Report) -> String {
    let cache = &report.cache;
    let queue_bytes = queue_bytes(&StateDir::new(&report.state_dir));
    let mut text = format!(
        "on the local disk: {} of at most {}\n  not pushed yet: {}\n  copies of pushed data, which can be evicted: \
         {}\n  read cache: {}\n  names and directories: {}\n",
        units::bytes(cache.local_bytes + cache.read_cache.bytes + queue_bytes.unwrap_or(0)),
        units::bytes(cache.limit_bytes),
        units::bytes(cache.uncommitted_bytes),
        units::bytes(cache.evictable_bytes),
        units::bytes(cache.read_cache.bytes),
        units::bytes(cache.meta_bytes)
    );
    if let Some(bytes) = queue_bytes {
        text.push_str(&format!(
            "  queue of --write-behind, sent or not: {}\n",
            units::bytes(bytes)
        ));
    }
    if cache.read_cache.last_copy_bytes > 0 {
        text.push_str(&format!(
            "{} of the copies stay because the cluster cannot read them; keep this state directory, and see `qsfs \
             status`\n",
            units::bytes(cache.read_cache.last_copy_bytes)
        ));
    }
    text.push_str(&describe_reads(&cache.read_cache));
    text.push_str(&crate::limit::describe(report));
    if let Some(sent) = &report.tail {
        text.push_str(&format!(
            "at risk: {}\n{}\n",
            tail::window(sent),
            tail::tail_line(sent)
        ));
    }
    if let Some(offline) = &report.offline {
        text.push_str(&format!("offline: {offline}\n"));
    } else if let Some(mount) = &report.shared {
        text.push_str(&format!("shared mount: {}\n", shared::state(mount)));
    } else if let Some(follower) = &report.follower {
        text.push_str(&format!("{}\n", tail::follower_line(follower)));
    }
    if report.fenced_by.is_some() {
        text.push_str(&format!(
"another client took this volume over or rolled it back, and this mount is read-only. To get back what the volume \
 lacks:\n  \
 umount {}\n  qsfs cache export --state-dir {}\n", report.mountpoint.display(), report.state_dir.display()));
    }
    if cache.damaged_dropped > 0 {
        text.push_str(&format!(
            "{} damaged local copies were dropped; check this disk\n",
            cache.damaged_dropped
        ));
    }
    text
}

/// Describes the hit rate and the damaged entries, if there is anything to say about them.
pub(crate) fn describe_reads(status: &ReadCacheStatus) -> String {
    let mut text = String::new();
    let read_bytes = status.hit_bytes + status.miss_bytes;
    if let Some(percent) = (status.hit_bytes * 100).checked_div(read_bytes) {
        text = format!(
            "hit rate: {percent} % of the {} read since mounting came from the local disk\n",
            units::bytes(read_bytes)
        );
    }
    if status.damaged > 0 {
        text.push_str(&format!(
            "{} entries of the read cache were damaged and are fetched again; unless the machine has crashed, check \
             this disk\n",
            status.damaged
        ));
    }
    text
}

fn describe_eviction(evicted: &Evicted) -> String {
    let kept: Vec<_> = evicted
        .kept
        .iter()
        .map(|reason| format!("kept: {reason}\n"))
        .collect();
    format!(
        "evicted {} in {} datafiles and the read cache, and the cached pages of {} files\n{}",
        units::bytes(evicted.bytes),
        evicted.datafiles,
        evicted.kernel_files,
        kept.concat()
    )
}
