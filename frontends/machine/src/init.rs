//! `qsfs init`: create a cluster on this machine, with its disks and a mounted volume, or add a volume.

use super::file::Machine;
use super::request::{InitRequest, choose_address};
use super::setup::Setup;
use super::{checks, disks, kits, questions};
use crate::frontend::Frontend;
use anyhow::{Context as _, bail, ensure};
use qsfs_admin::connection::ClusterConnection;
use qsfs_admin::internal::{ClusterChoice, SurviveOption};
use qsfs_admin::volume::NewVolume;
use qsfs_metad::BootstrapOptions;
use qsfs_proto::ErrorKind;
use qsfs_proto::api::{ClusterSettings, MetadError, Mutation, Volume, VolumeSettings};
use qsfs_volume::kit::RecoveryKit;
use qsfs_zstor::id::{VolumeId, VolumeName};
use qsfs_zstor::placement::RequiredSurvival;
use std::path::{Path, PathBuf};

const DEFAULT_VOLUME: &str = "files";

const SURVIVE_IS_NOT_APPLIED: &str =
    "--survive applies only to a new volume; `qsfs volume set` changes an existing one";

/// Sets up the first machine of a cluster. Without systemd, it then runs the processes until a signal comes.
pub async fn init(
    request: InitRequest,
    cluster: &ClusterChoice,
    frontend: &'static dyn Frontend,
) -> anyhow::Result<()> {
    let mut setup = Setup::open(&request.machine, true, cluster, frontend).await?;
    crate::recover::give_up(&mut setup, &request)?;
    let decided = choose_volume(&mut setup, &request)
        .await
        .and_then(|()| decide(&mut setup, &request))
        .and_then(|()| check_survive(&setup, &request))
        .and_then(|()| read_new_kit(&mut setup, &request));
    let new_kit = match decided {
        Ok(new_kit) => new_kit,
        Err(refusal) => return setup.run_unchanged(refusal).await,
    };
    let retain_ms = new_retention(&mut setup, &request);
    if !setup.machine.metad_exists() {
        check(&setup).await?;
    }
    let steps = async |setup: &mut Setup| {
        if !setup.machine.metad_exists() {
            let options = bootstrap_options(&setup.machine)?;
            qsfs_metad::internal::bootstrap_with(options, request.signatures, 0).await?;
        }
        let admin = start_node(setup).await?;
        let kit = match setup.machine.volume().id {
            Some(id) => find_kit(setup, &admin, id, new_kit.clone()).await,
            None => {
                let kit = find_or_create_volume(setup, &admin, request.survive.unwrap_or_default())
                    .await?;
                setup.machine.volume_mut().id = Some(kit.volume_id);
                Ok(kit)
            }
        };
        // A further attempt must not undo what the owner has set since the first one.
        let is_open =
            |ms: &u64| !setup.saved.is_set_up() || setup.machine.volume().retain_ms != Some(*ms);
        let retain_ms = retain_ms.filter(is_open);
        start_volume(setup, &admin, kit, retain_ms).await
    };
    let kit = new_kit.clone().or_else(|| setup.saved_kit());
    setup
        .run(async |setup| setup.take_steps(kit.as_ref(), steps).await)
        .await
}

/// Finds the volume that the command concerns, if the machine has had its first set-up.
async fn choose_volume(setup: &mut Setup, request: &InitRequest) -> anyhow::Result<()> {
    check_node_is_there(setup)?;
    let Some(name) = request
        .volume
        .as_ref()
        .filter(|_| setup.machine.is_set_up())
    else {
        return Ok(());
    };
    // With a place or disks, the owner of a machine that has joined means a new cluster.
    if request.machine.location.is_some() || !request.machine.disks.is_empty() {
        setup.check_command(true)?;
    }
    let kit = match &request.kit {
        Some(kit) => std::path::absolute(kit)?,
        None => usual_kit(&setup.machine, name)?,
    };
    setup.choose_by_name(name, kit).await?;
    let asked = &request.machine;
    let takes_away = asked.no_mount || asked.no_s3 || !asked.unset_mount_option.is_empty();
    // A container that only stores data always has --no-mount.
    ensure!(
        !takes_away
            || !setup.machine.has_units
            || setup.machine.volume().id.is_some()
            || !setup.concerns_further_volume(),
        "there is no volume {name}; `qsfs volume list` shows the names, and `qsfs volume create` makes a volume \
         without a mount"
    );
    Ok(())
}

pub(super) fn usual_kit(machine: &Machine, volume: &VolumeName) -> std::io::Result<PathBuf> {
    // The working directory of a container does not outlive it.
    let dir = match machine.has_units {
        true => Path::new("."),
        false => &machine.data,
    };
    std::path::absolute(dir.join(format!("{volume}.kit")))
}

/// Keeps a machine that has lost its metadata node from being taken for a new one.
fn check_node_is_there(Setup { machine, .. }: &Setup) -> anyhow::Result<()> {
    ensure!(
        !machine.is_first
            || !machine.is_set_up()
            || machine.metad_exists()
            || !machine.agent_exists(),
        "the metadata node of this machine is gone from {}. If the cluster has other nodes, `qsfs join TOKEN --voter` \
         gives it a new one. Otherwise docs/guide/metadata-recovery.md has the steps",
        machine.metad_dir().display()
    );
    Ok(())
}

/// Starts the metadata node and the agent, and returns a connection as the admin.
pub(super) async fn start_node(setup: &mut Setup) -> anyhow::Result<ClusterConnection> {
    setup.start_metad().await?;
    setup.start_agent(None).await?;
    let admin = setup.admin()?;
    setup.wait_for_backends(&admin).await?;
    Ok(admin)
}

/// Sets the retention, and starts the mount and the gateway.
pub(super) async fn start_volume(
    setup: &mut Setup,
    admin: &ClusterConnection,
    kit: anyhow::Result<RecoveryKit>,
    retain_ms: Option<u64>,
) -> anyhow::Result<()> {
    if let Some((volume, retain_ms)) = setup.machine.volume().id.zip(retain_ms) {
        admin
            .apply(Mutation::SetRetention { volume, retain_ms })
            .await?;
        setup.machine.volume_mut().retain_ms = Some(retain_ms);
    }
    setup.machine.save()?;
    match kit {
        // A machine that only stores data needs neither its first volume nor a key.
        Err(_) if setup.machine.volume_services().is_empty() => Ok(()),
        kit => setup.start_volume(&kit?).await,
    }
}

/// Returns the retention to set. A value that is only repeated must not undo a later `qsfs volume set`.
pub(super) fn new_retention(setup: &mut Setup, request: &InitRequest) -> Option<u64> {
    let machine = &mut setup.machine;
    let retain_ms = qsfs_proto::clock::millis(request.retain?);
    if machine.volume().retain_ms != Some(retain_ms) || machine.volume().id.is_none() {
        machine.begin_change();
        return Some(retain_ms);
    }
    if machine.has_units {
        setup.frontend.notice(
            "this --retain was applied before, and is not applied again; `qsfs volume set` changes the retention",
        );
    }
    None
}

/// Refuses a `--survive` that the first machine cannot meet, before anything is set up.
fn check_survive(setup: &Setup, request: &InitRequest) -> anyhow::Result<()> {
    let Some(survive) = request.survive else {
        return Ok(());
    };
    let machine = &setup.machine;
    if machine.volume().id.is_some() {
        setup.frontend.notice(SURVIVE_IS_NOT_APPLIED);
    }
    if machine.metad_exists() {
        return Ok(());
    }
    ensure!(
        survive.losses.unwrap_or_default() == RequiredSurvival::default(),
        "a cluster of one machine cannot survive the loss of a location or a node; give only --survive disk=N, and \
         add the rest with `qsfs volume set` when more machines have joined"
    );
    let disks = survive.disks.unwrap_or(1);
    ensure!(
        disks <= 1 || machine.backends.len() > disks as usize,
        "--survive disk={disks} needs more than {disks} disks; give each of them with --disk"
    );
    Ok(())
}

/// Reads `--kit` on a machine that has its volume, as after a rotation of the key at another home.
fn read_new_kit(setup: &mut Setup, request: &InitRequest) -> anyhow::Result<Option<RecoveryKit>> {
    let Some((path, id)) = request.kit.as_ref().zip(setup.machine.volume().id) else {
        return Ok(None);
    };
    let read = || {
        let kit = RecoveryKit::load(path)?;
        ensure!(
            kit.volume_id == id && kits::may_write(&kit),
            "{} is not a whole kit of the volume {}; `qsfs key export-kit` writes one",
            path.display(),
            setup.machine.volume_name()
        );
        Ok(kit)
    };
    match read() {
        Ok(kit) => Ok(Some(setup.choose_kit(kit))),
        // The owner may have taken the kit away, as advised.
        Err(_) if setup.machine.volume().kit == Some(std::path::absolute(path)?) => Ok(None),
        Err(error) if setup.machine.has_units && path.exists() => Err(error),
        Err(error) => {
            setup.frontend.notice(&format!(
                "--kit is ignored, and the saved kit stays: {error:#}"
            ));
            Ok(None)
        }
    }
}

pub(super) fn decide(setup: &mut Setup, request: &InitRequest) -> anyhow::Result<()> {
    if !setup.concerns_further_volume() || !setup.machine.has_metad {
        setup.check_command(true)?;
    }
    let machine = &mut setup.machine;
    machine.has_metad = true;
    request.machine.apply_place(machine, setup.frontend)?;
    machine.location()?;
    ensure!(
        !machine.backends.is_empty() || !machine.is_first,
        "the first machine needs a disk; give its directory, such as --disk /disks/a"
    );
    choose_address(machine, None, setup.frontend)?;
    if machine.metad_exists() {
        let given = request.volume.as_ref();
        ensure!(
            given.is_none_or(|given| machine.volume().names().any(|name| name == given)),
            "the set-up of this machine with the volume {0} has not ended; repeat the command with --volume {0} first",
            machine.volume_name()
        );
    } else {
        let mut volume = request.volume.clone().or(machine.volume_mut().name.take());
        if volume.is_none() {
            volume = questions::ask(
                setup.frontend,
                &format!("What shall the volume be called? Press Enter for {DEFAULT_VOLUME}"),
            )?;
        }
        let volume: VolumeName = volume.map_or_else(|| DEFAULT_VOLUME.parse(), Ok)?;
        let kit = usual_kit(machine, &volume)?;
        machine.recovery = None;
        let first = machine.volume_mut();
        first.kit = Some(kit);
        first.name = Some(volume);
        first.id = None;
        first.mount = None;
        first.mount_as = None;
        first.mount_options = None;
    }
    if let Some(kit) = request
        .kit
        .as_ref()
        .filter(|_| !machine.is_set_up() && machine.volume().id.is_none())
    {
        machine.volume_mut().kit = Some(std::path::absolute(kit)?);
    }
    request.machine.apply_mount(machine, true, setup.frontend)?;
    setup.plan_webhook(request.machine.notify.as_ref())
}

pub(super) async fn check(setup: &Setup) -> anyhow::Result<()> {
    let machine = &setup.machine;
    checks::own_clock()?;
    checks::own_address(machine, setup.frontend).await?;
    disks::check_unused(machine)?;
    disks::check_usable(machine)?;
    let file = setup.cluster_file()?;
    ensure!(
        !file.exists(),
        "{} belongs to another cluster; move it away, or give another file with --cluster FILE",
        file.display()
    );
    machine
        .volume()
        .kit
        .as_deref()
        .map_or(Ok(()), checks::new_kit)
}

pub(super) fn bootstrap_options(machine: &Machine) -> anyhow::Result<BootstrapOptions> {
    let addresses = machine.metad_addresses();
    Ok(BootstrapOptions {
        name: machine
            .name
            .parse()
            .context("give this machine a name with --name")?,
        location: machine.location()?.clone(),
        listen: addresses.listen.to_string(),
        advertise: addresses.advertise,
        data: machine.metad_dir(),
        settings: ClusterSettings::default(),
        certificate_life: None,
        volume_grace: None,
        agent_tokens: 0,
    })
}

/// Returns the kit of the volume that an earlier run has created.
async fn find_kit(
    setup: &mut Setup,
    admin: &ClusterConnection,
    id: VolumeId,
    given: Option<RecoveryKit>,
) -> anyhow::Result<RecoveryKit> {
    let name = match admin.client().volume_by_id(id).await {
        Err(MetadError::NoSuchVolume(_)) => {
            return setup.adopt_namesake().await.with_context(|| {
                format!(
                    "the volume {} has been removed; bring it back with `qsfs volume undelete`, or repeat this \
                     command with --no-mount --no-s3",
                    setup.machine.volume_name()
                )
            });
        }
        Ok(volume) => volume.name,
        // A new kit or option needs no leader.
        Err(error) if error.kind() == ErrorKind::NoQuorum && setup.saved.is_set_up() => setup
            .machine
            .volume()
            .name
            .clone()
            .context("there is no volume")?,
        Err(error) => return Err(error.into()),
    };
    let written = || RecoveryKit::load(setup.machine.volume().kit.as_ref()?).ok();
    let kit = given.or_else(|| setup.saved_kit()).or_else(written);
    kit.filter(|kit| kit.volume_id == id).with_context(|| {
        format!("the kit of volume {name} is not on this machine; give it with --kit FILE")
    })
}

/// Returns the kit of a volume whose id is not known, and creates that volume if the command is to add it.
async fn find_or_create_volume(
    setup: &Setup,
    admin: &ClusterConnection,
    survive: SurviveOption,
) -> anyhow::Result<RecoveryKit> {
    let own = setup.machine.volume();
    let name = own.name.clone().context("there is no volume")?;
    let path = own.kit.clone().context("there is no kit")?;
    let is_first = setup.machine.is_first_of_cluster();
    let mut volumes = admin.client().volumes().await?;
    // A recovery that was given up leaves a volume with an epoch, but without a head.
    let is_left_over = |volume: &Volume| volume.epoch.0 > 0 && volume.head.datafile.0 == 0;
    volumes.retain(|volume| (is_first && !is_left_over(volume)) || volume.name == name);
    if let Ok(kit) = RecoveryKit::load(&path)
        && volumes.iter().any(|volume| volume.id == kit.volume_id)
    {
        if survive.disks.is_some() || survive.losses.is_some() {
            setup.frontend.notice(SURVIVE_IS_NOT_APPLIED);
        }
        return Ok(kit);
    }
    let is_unfinished = !is_first || !setup.saved.is_set_up();
    match &volumes[..] {
        [] => {}
        // An interruption has come between the volume and its key, so nothing can have been written.
        [volume] if volume.name == name && volume.epoch.0 == 0 && is_unfinished => {
            admin
                .apply(Mutation::DeleteVolume { volume: volume.id })
                .await?;
        }
        _ => bail!(
            "the kit of volume {name} is not on this machine; put it back at {}. If that volume was never made, run \
             `qsfs volume create {name}`",
            path.display()
        ),
    }
    let location = RequiredSurvival {
        locations: 1,
        nodes: 0,
    };
    let has_homes = qsfs_admin::policy::choose(admin, None, Some(location))
        .await
        .is_ok();
    let new = NewVolume {
        name,
        geometry: None,
        survive: survive.losses.or(has_homes.then_some(location)),
        settings: VolumeSettings::default(),
        kit: path.clone(),
        keep_copy: true,
    };
    qsfs_admin::volume::create_with(admin, new, (survive.disks, &[]), |text| {
        setup.frontend.notice(text)
    })
    .await?;
    if !is_first {
        let name = setup.machine.volume_name();
        setup
            .frontend
            .print(&format!("the new volume {name} is created\n"))?;
    }
    Ok(RecoveryKit::load(&path)?)
}
