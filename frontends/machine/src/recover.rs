//! Sets up the first machine of a cluster as `qsfs init` does, but with a volume that is recovered.

use crate::file::{Machine, RecoveryStage};
use crate::frontend::Frontend;
use crate::init;
use crate::request::{InitRequest, MachineRequest};
use crate::setup::Setup;
use crate::volumes::MachineVolume;
use anyhow::{Context as _, bail};
use qsfs_admin::ClusterConnection;
use qsfs_admin::internal::ClusterChoice;
use qsfs_volume::kit::RecoveryKit;
use qsfs_zstor::id::VolumeId;

/// What `qsfs recover mirror` does on this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoveryPlan {
    /// It has finished here before. A container repeats its command at every start, also when the mirror and the kit
    /// were taken away.
    StartAgain,
    /// It makes a cluster here, or continues to.
    SetUp,
    /// It adds the volume to the cluster that this machine uses.
    AddVolume,
}

impl RecoveryPlan {
    /// Decides for a command with these words for its sources. `volume` is that of its kit, if the kit can be read.
    pub fn choose(
        request: &MachineRequest,
        words: &[String],
        volume: Option<VolumeId>,
    ) -> anyhow::Result<Self> {
        // A user who may not read the directory of the machine can still add a volume to its cluster.
        let saved = Machine::read(&std::path::absolute(&request.data)?)
            .ok()
            .flatten()
            .unwrap_or_default();
        let is_node = saved != Machine::default() && saved.is_node();
        Self::of(&saved, is_node, !request.disks.is_empty(), (words, volume))
    }

    fn of(
        saved: &Machine,
        is_node: bool,
        has_disks: bool,
        (words, volume): (&[String], Option<VolumeId>),
    ) -> anyhow::Result<Self> {
        Ok(match saved.recovery {
            Some(RecoveryStage::Done) if saved.recovered_with == words => Self::StartAgain,
            Some(RecoveryStage::Unfinished) if volume.is_none() || saved.volume().id == volume => {
                Self::SetUp
            }
            _ if is_node && has_disks => bail!(
                "this machine belongs to a cluster already, which `qsfs init` or `qsfs join` starts. Leave out --disk \
                 to recover a volume into that cluster; to get another state of a volume that it has, first run `qsfs \
                 volume rm NAME --now`. If that cluster is lost, install this machine anew"
            ),
            _ if has_disks => Self::SetUp,
            _ => Self::AddVolume,
        })
    }
}

/// The source of the volume that a new cluster gets.
pub trait VolumeRecovery {
    /// The recovery kit of the volume.
    fn kit(&self) -> &RecoveryKit;

    /// The words of the command that name the source, by which a repetition is recognised.
    fn words(&self) -> Vec<String>;

    /// Fails if the former cluster still runs. Two clusters with one id would confuse the machines that reach both.
    fn check_cluster_is_lost(&self) -> impl Future<Output = anyhow::Result<()>>;

    /// Puts the volume into the cluster, unless it is there, and saves its new kit for this user.
    fn restore(self, admin: &ClusterConnection) -> impl Future<Output = anyhow::Result<()>>;
}

/// Carries out [`RecoveryPlan::SetUp`].
pub async fn set_up_recovered(
    recovery: impl VolumeRecovery,
    mut request: InitRequest,
    cluster: &ClusterChoice,
    frontend: &'static dyn Frontend,
) -> anyhow::Result<()> {
    let kit = recovery.kit().clone();
    let words = recovery.words();
    let mut setup = Setup::open(&request.machine, true, cluster, frontend).await?;
    let is_new = !setup.machine.metad_exists();
    request.volume = is_new.then(|| kit.volume.clone());
    init::decide(&mut setup, &request)?;
    let machine = &mut setup.machine;
    machine.volume_mut().kit = None;
    machine.volume_mut().id = Some(kit.volume_id);
    machine.recovery = Some(RecoveryStage::Unfinished);
    let retain_ms = init::new_retention(&mut setup, &request);
    if is_new {
        init::check(&setup).await?;
        recovery.check_cluster_is_lost().await?;
    }
    let steps = async |setup: &mut Setup| {
        if is_new {
            let options = init::bootstrap_options(&setup.machine)?;
            qsfs_metad::internal::bootstrap_again(kit.cluster, options, request.signatures).await?;
        }
        let admin = init::start_node(setup).await?;
        Box::pin(recovery.restore(&admin)).await?;
        setup.machine.recovery = Some(RecoveryStage::Done);
        setup.machine.recovered_with = words;
        let kit = setup
            .saved_kit()
            .context("the kit of the recovered volume was not saved");
        init::start_volume(setup, &admin, kit, retain_ms).await
    };
    setup.run(steps).await
}

/// Lets `qsfs init` take a machine whose recovery has not ended, if it names another volume. What was recovered stays
/// in the cluster, so a slip costs nothing.
pub(crate) fn give_up(setup: &mut Setup, request: &InitRequest) -> anyhow::Result<()> {
    let machine = &mut setup.machine;
    if machine.recovery != Some(RecoveryStage::Unfinished) || !machine.metad_exists() {
        return Ok(());
    }
    let former = machine.volume_name().to_owned();
    let Some(name) = request
        .volume
        .as_ref()
        .filter(|name| name.as_str() != former)
    else {
        bail!(
            "this machine is recovering the volume {former} from a mirror; repeat `qsfs recover mirror` instead. To \
             give that up and begin with an empty volume, add --volume with another name"
        );
    };
    let kit = init::usual_kit(machine, name)?;
    machine.recovery = None;
    *machine.volume_mut() = MachineVolume {
        name: Some(name.clone()),
        kit: Some(kit),
        ..MachineVolume::default()
    };
    setup.frontend.notice(&format!(
        "the recovery of {former} is given up. If `qsfs volume list` shows that volume, `qsfs volume rm {former} \
         --now` frees its space, and `qsfs recover mirror` without --disk can still finish it"
    ));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use RecoveryPlan::{AddVolume, SetUp, StartAgain};
    use RecoveryStage::{Done, Unfinished};

    #[test]
    fn only_the_same_recovery_is_continued_and_no_cluster_is_replaced() {
        let id = |byte| VolumeId::from_bytes([byte; 16]);
        for (recovery, is_node, has_disks, words, volume, expected) in [
            (None, false, true, "usb", Some(1), Some(SetUp)),
            (None, false, false, "usb", Some(1), Some(AddVolume)),
            (None, true, false, "usb", Some(1), Some(AddVolume)),
            (None, true, true, "usb", Some(1), None),
            (
                Some(Unfinished),
                true,
                false,
                "bucket",
                Some(1),
                Some(SetUp),
            ),
            (Some(Unfinished), true, true, "usb", None, Some(SetUp)),
            (Some(Unfinished), true, true, "usb", Some(2), None),
            (Some(Done), true, true, "usb", None, Some(StartAgain)),
            (Some(Done), true, true, "bucket", Some(1), None),
            (Some(Done), true, false, "bucket", Some(2), Some(AddVolume)),
        ] {
            let saved = Machine {
                recovery,
                recovered_with: vec!["usb".into()],
                first_volume: MachineVolume {
                    id: Some(id(1)),
                    ..MachineVolume::default()
                },
                ..Machine::default()
            };
            let plan = RecoveryPlan::of(
                &saved,
                is_node,
                has_disks,
                (&[words.to_owned()], volume.map(id)),
            );
            assert_eq!(
                plan.ok(),
                expected,
                "{recovery:?} {is_node} {has_disks} {words} {volume:?}"
            );
        }
    }
}
