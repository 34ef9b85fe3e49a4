//! Background work of the driver that runs the mounts: after the driver starts, after a mount crashes, and before the
//! driver ends.

use crate::calls::{Calls, is_refusal};
use crate::mounts::Mounts;
use crate::node::NodeDriver;
use crate::requests::name;
use crate::volume_dir::VolumeDir;
use anyhow::{Context as _, Result};
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const LOOK_EVERY: Duration = Duration::from_secs(5);
/// The number of pushes before the driver ends. The second push covers what the pods wrote during the first.
const LAST_PUSHES: usize = 2;

/// Restarts the dead mounts of staged volumes, and pushes and removes the directories of volumes that are no longer
/// staged. Runs until the future is dropped.
pub(crate) async fn run(calls: Arc<Calls<NodeDriver>>) {
    tokio::join!(keep_mounted(&calls), keep_clean(&calls));
}

/// The rule for whether the dead mount of a staged volume is restarted.
#[derive(Debug, Clone, Copy)]
enum Remount {
    /// Restart the mount in any case. This applies to a volume that was staged before this driver started.
    Always,
    /// Restart the mount only if the volume has a pod or unpushed changes. Otherwise its lease would just hold up other
    /// nodes, and the next pod on this node mounts the volume anyway.
    IfNeeded,
    /// Do not restart the mount, because another node has taken the volume. The volume's pods on this node are dead,
    /// and must not get the lease when it is free.
    Never,
}

async fn keep_mounted(calls: &Calls<NodeDriver>) {
    let mut rules = BTreeMap::new();
    let mut usual = Remount::Always;
    loop {
        let mut dead = Vec::new();
        for volume in calls.service.mounts.staged() {
            if matches!(volume.dir.report().await, Ok(None)) {
                dead.extend(name(&volume.request.volume_id));
            }
        }
        let restore = async |name: String| {
            let own_name = name.clone();
            let rule = rules.get(&name).copied().unwrap_or(usual);
            let work = async move |this: &NodeDriver| restore(&this.mounts, &own_name, rule).await;
            let outcome = calls.run(vec![name.clone()], work).await;
            (name, outcome.map_or(rule, tonic::Response::into_inner))
        };
        let next = join_all(dead.into_iter().map(restore)).await;
        rules = next.into_iter().collect();
        usual = Remount::IfNeeded;
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Handles a staged volume whose mount does not run: mounts it again if `rule` says so, or unstages it if the kubelet
/// no longer uses it. Returns the rule for the next round.
async fn restore(mounts: &Mounts, name: &str, rule: Remount) -> Result<Remount> {
    let Some(volume) = mounts.find(name)? else {
        return Ok(Remount::IfNeeded);
    };
    volume.dir.lock()?;
    if volume.dir.report().await?.is_some() {
        return Ok(Remount::IfNeeded);
    }
    if !mounts.is_wanted(&volume) {
        mounts.unstage(&volume.location()).await?;
        return Ok(Remount::IfNeeded);
    }
    let is_due = match rule {
        Remount::Always => true,
        Remount::IfNeeded => !mounts.published(&volume).is_empty() || volume.dir.has_unpushed()?,
        Remount::Never => false,
    };
    if !is_due {
        return Ok(rule);
    }
    match mounts.stage(&volume.request).await {
        Err(error) if is_refusal(&error) => {
            volume.dir.report_stranded().await.map(|()| Remount::Never)
        }
        staged => staged.map(|()| Remount::IfNeeded),
    }
}

async fn keep_clean(calls: &Calls<NodeDriver>) {
    // These directories have changes that cannot be pushed, and metad has been told so.
    let mut kept = BTreeSet::<VolumeDir>::new();
    loop {
        kept.retain(|dir| dir.has_own_changes().unwrap_or(true));
        for dir in calls.service.mounts.left_behind() {
            let own_dir = dir.clone();
            let work = async move |this: &NodeDriver| {
                // The volume may have been staged meanwhile.
                let is_unused = this.mounts.left_behind().contains(&own_dir)
                    && own_dir.report().await?.is_none();
                match is_unused {
                    true => own_dir.vacate().await.map(|()| true),
                    false => Ok(false),
                }
            };
            if !kept.contains(&dir)
                && calls
                    .run(Vec::new(), work)
                    .await
                    .is_ok_and(|done| done.into_inner())
            {
                kept.insert(dir);
            }
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Pushes the changes of all volumes. In a pod, the mounts are killed when the driver ends.
pub(crate) async fn push_all(mounts: &Mounts) -> Result<()> {
    let push = async |dir: VolumeDir| {
        for _ in 0..LAST_PUSHES {
            if dir.report().await?.is_some() {
                dir.push()
                    .await
                    .with_context(|| format!("changes stay in {}", dir.0.display()))?;
            }
        }
        anyhow::Ok(())
    };
    let dirs = mounts.staged().into_iter().map(|volume| volume.dir);
    join_all(dirs.map(push)).await.into_iter().collect()
}
