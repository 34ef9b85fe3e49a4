//! `qsfs recover mirror`: sets up the first machine of a cluster as `qsfs init` does, with the volume from a mirror. On
//! a machine that has a cluster, it only adds the volume.

use super::arguments::{InitArguments, MachineArguments};
use super::file::{Machine, RecoveryStage};
use super::setup::Setup;
use super::{init, kits};
use crate::recover::mirror::{MirrorSources, WithoutRoom, answering_nodes, find_volume, has_head};
use crate::shutdown_signals;
use anyhow::{Context as _, bail, ensure};
use clap::Args;
use qsfs_admin::ClusterConnection;
use qsfs_proto::api::Mutation;
use qsfs_proto::internal::Signatures;
use qsfs_volume::kit::RecoveryKit;
use std::path::Path;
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
    cluster: Option<&Path>,
) -> anyhow::Result<()> {
    let RecoverMirrorArguments {
        sources,
        retain,
        signatures,
        machine,
    } = arguments;
    // A user who may not read the directory of the machine can still add a volume to its cluster.
    let saved = Machine::read(&std::path::absolute(&machine.data)?)
        .ok()
        .flatten();
    let is_this_recovery = |saved: &&Machine| match saved.recovery {
        Some(RecoveryStage::Done) => saved.recovered_with == sources.words(),
        _ => RecoveryKit::load(&sources.kit)
            .map_or(true, |kit| saved.volume_id == Some(kit.volume_id)),
    };
    let stage = saved
        .as_ref()
        .filter(is_this_recovery)
        .and_then(|saved| saved.recovery);
    let arguments = InitArguments {
        machine,
        volume: None,
        kit: None,
        retain,
        signatures,
    };
    match stage {
        // A container repeats its command at every start, also when the mirror and the kit were taken away.
        Some(RecoveryStage::Done) => init::run(arguments, cluster).await,
        Some(RecoveryStage::Unfinished) => set_up(&sources, arguments, cluster).await,
        None if saved.as_ref().is_some_and(Machine::is_node)
            && !arguments.machine.disks.is_empty() =>
        {
            bail!(
                "this machine belongs to a cluster already, which `qsfs init` or `qsfs join` starts. Leave out --disk \
                 to recover a volume into that cluster; to get another state of a volume that it has, first run `qsfs \
                 volume rm NAME --now`. If that cluster is lost, install this machine anew"
            )
        }
        None if !arguments.machine.disks.is_empty() => set_up(&sources, arguments, cluster).await,
        None => {
            let admin = ClusterConnection::open(cluster).context(
                "this machine has no cluster; to begin one, give its disks and its place, such as --disk /disks/a \
                 --location home",
            )?;
            let stop = shutdown_signals::token()?;
            let adding = Box::pin(add_volume(&sources, retain, &admin));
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
            kits::keep_for(admin.context(), kit)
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

async fn set_up(
    sources: &MirrorSources,
    mut arguments: InitArguments,
    cluster: Option<&Path>,
) -> anyhow::Result<()> {
    let recovery = sources.open().await?;
    let kit = recovery.kit.clone();
    let mut setup = Setup::open(&arguments.machine, true, cluster).await?;
    let is_new = !setup.machine.metad_exists();
    arguments.volume = is_new.then(|| kit.volume.clone());
    init::decide(&mut setup, &arguments)?;
    let machine = &mut setup.machine;
    (machine.kit, machine.volume_id) = (None, Some(kit.volume_id));
    machine.recovery = Some(RecoveryStage::Unfinished);
    let retain_ms = init::new_retention(&mut setup, &arguments);
    if is_new {
        init::check(&setup).await?;
        check_cluster_is_lost(&kit).await?;
    }
    let without_room = match arguments.machine.is_foreground() {
        true => WithoutRoom::Wait,
        false => WithoutRoom::Fail,
    };
    let steps = async |setup: &mut Setup| {
        if is_new {
            let options = init::bootstrap_options(&setup.machine)?;
            qsfs_metad::internal::bootstrap_again(kit.cluster, options, arguments.signatures)
                .await?;
        }
        let admin = init::start_node(setup, &arguments).await?;
        if !find_volume(&admin, &kit)
            .await?
            .as_ref()
            .is_some_and(has_head)
        {
            Box::pin(recovery.run(&admin, without_room, |kit| {
                kits::keep_for(admin.context(), kit)
            }))
            .await?;
        }
        setup.machine.recovery = Some(RecoveryStage::Done);
        setup.machine.recovered_with = sources.words();
        let kit = setup
            .saved_kit()
            .context("the kit of the recovered volume was not saved");
        init::start_volume(setup, &admin, kit, retain_ms).await
    };
    setup.run(steps).await
}

/// Two clusters with one id would confuse the machines that reach both.
async fn check_cluster_is_lost(kit: &RecoveryKit) -> anyhow::Result<()> {
    let answering = answering_nodes(kit).await;
    ensure!(
        answering.is_empty(),
        "the cluster of this kit still answers at {}. If it has lost data, `qsfs fsck {} --repair --from TARGET` takes \
         that from the mirror. To rehearse a recovery, run `qsfs init` here first, and leave out --disk",
        answering.join(", "),
        kit.volume
    );
    Ok(())
}
