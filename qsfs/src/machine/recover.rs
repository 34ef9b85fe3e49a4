//! `qsfs recover mirror`: sets up the first machine of a cluster as `qsfs init` does, with the volume from a mirror. On
//! a machine that has a cluster, it only adds the volume.

use super::Terminal;
use super::arguments::MachineArguments;
use crate::recover::mirror::{
    MirrorRecovery, MirrorSources, WithoutRoom, answering_nodes, find_volume, has_head,
};
use crate::shutdown_signals;
use anyhow::{Context as _, ensure};
use clap::Args;
use qsfs_admin::ClusterConnection;
use qsfs_admin::internal::ClusterChoice;
use qsfs_machine::internal::{
    InitRequest, RecoveryPlan, VolumeRecovery, init, keep_kit, set_up_recovered,
};
use qsfs_proto::api::Mutation;
use qsfs_proto::internal::Signatures;
use qsfs_volume::kit::RecoveryKit;
use std::time::Duration;

#[derive(Debug, Args)]
pub(crate) struct RecoverMirrorArguments {
    #[command(flatten)]
    sources: MirrorSources,
    /// How long the cluster keeps earlier states, whatever clients do, such as 30d [default: off]
    #[arg(long, value_name = "DURATION", value_parser = crate::volume::parse_retain)]
    retain: Option<Duration>,
    /// Signatures of all certificates of a new cluster; ml-dsa is quantum-safe
    #[arg(
        long,
        value_name = "ecdsa|ml-dsa",
        env = "QSFS_SIGNATURES",
        default_value_t
    )]
    signatures: Signatures,
    #[command(flatten)]
    machine: MachineArguments,
}

pub(crate) async fn run(
    arguments: RecoverMirrorArguments,
    cluster: &ClusterChoice,
) -> anyhow::Result<()> {
    let sources = &arguments.sources;
    let request = InitRequest {
        machine: arguments.machine.into(),
        volume: None,
        kit: None,
        retain: arguments.retain,
        survive: None,
        signatures: arguments.signatures,
    };
    let volume = RecoveryKit::load(&sources.kit)
        .ok()
        .map(|kit| kit.volume_id);
    match RecoveryPlan::choose(&request.machine, &sources.words(), volume)? {
        RecoveryPlan::StartAgain => init(request, cluster, &Terminal).await,
        RecoveryPlan::SetUp => {
            let recovery = FromMirror {
                recovery: sources.open().await?,
                words: sources.words(),
                without_room: match request.machine.is_foreground {
                    true => WithoutRoom::Wait,
                    false => WithoutRoom::Fail,
                },
            };
            set_up_recovered(recovery, request, cluster, &Terminal).await
        }
        RecoveryPlan::AddVolume => {
            let admin = cluster.connect().context(
                "this machine has no cluster; to begin one, give its disks and its place, such as --disk /disks/a \
                 --location home",
            )?;
            let stop = shutdown_signals::token()?;
            let adding = Box::pin(add_volume(sources, request.retain, &admin));
            stop.run_until_cancelled(adding)
                .await
                .context("interrupted; the same command continues")?
        }
    }
}

async fn add_volume(
    sources: &MirrorSources,
    retain: Option<Duration>,
    admin: &ClusterConnection,
) -> anyhow::Result<()> {
    let recovery = sources.open().await?;
    let volume = recovery.kit.volume_id;
    recovery
        .run(admin, WithoutRoom::Fail, |kit| {
            keep_kit(admin.context(), kit)
        })
        .await?;
    match retain.map(crate::units::millis) {
        Some(retain_ms) => {
            admin
                .apply(Mutation::SetRetention { volume, retain_ms })
                .await
        }
        None => Ok(()),
    }
}

struct FromMirror<'a> {
    recovery: MirrorRecovery<'a>,
    words: Vec<String>,
    without_room: WithoutRoom,
}

impl VolumeRecovery for FromMirror<'_> {
    fn kit(&self) -> &RecoveryKit {
        &self.recovery.kit
    }

    fn words(&self) -> Vec<String> {
        self.words.clone()
    }

    async fn restore(self, admin: &ClusterConnection) -> anyhow::Result<()> {
        if find_volume(admin, self.kit())
            .await?
            .as_ref()
            .is_some_and(has_head)
        {
            return Ok(());
        }
        self.recovery
            .run(admin, self.without_room, |kit| {
                keep_kit(admin.context(), kit)
            })
            .await
    }

    async fn check_cluster_is_lost(&self) -> anyhow::Result<()> {
        let kit = self.kit();
        let answering = answering_nodes(kit).await;
        ensure!(
            answering.is_empty(),
            "the cluster of this kit still answers at {}. If it has lost data, `qsfs fsck {} --repair --from TARGET` \
             takes that from the mirror. To rehearse a recovery, run `qsfs init` here first, and leave out --disk",
            answering.join(", "),
            kit.volume
        );
        Ok(())
    }
}
