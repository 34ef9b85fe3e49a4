//! `qsfs join`: add this machine to a cluster.
//!
//! A machine with disks runs an agent. It also runs a metadata node if it is the first machine of the second or the
//! third location. A machine without disks is a client. Any machine with a kit mounts its volume.

use super::arguments::{JoinArguments, choose_address};
use super::file::MountMode;
use super::setup::Setup;
use super::{checks, kits, questions};
use crate::output::notice;
use anyhow::{Context as _, bail, ensure};
use qsfs_metad::JoinOptions;
use qsfs_proto::ErrorKind;
use qsfs_proto::api::{MetadError, Role};
use qsfs_proto::context::Context;
use qsfs_proto::internal::with_given_addresses;
use qsfs_proto::token::JoinToken;
use qsfs_volume::kit::RecoveryKit;
use qsfs_zstor::id::ClientId;
use qsfs_zstor::random::os_rng;
use std::path::Path;
use std::time::Duration;

/// A majority of nodes at this many locations survives the loss of one. Further nodes would only slow it down.
const METAD_LOCATIONS: usize = 3;
/// A container repeats its command at every start, and must also start without the cluster.
const FOREGROUND_WAIT: Duration = Duration::from_secs(3);

pub(crate) async fn run(arguments: JoinArguments, cluster: Option<&Path>) -> anyhow::Result<()> {
    let mut setup = Setup::open(&arguments.machine, false, cluster).await?;
    let token = read_token(&setup, &arguments)?;
    setup.machine.has_metad |= arguments.voter && !setup.machine.is_node();
    arguments.machine.apply_place(&mut setup.machine)?;
    let given = read_kit(&mut setup, &arguments)?;
    check_one_cluster(&setup, token.as_ref(), given.as_ref())?;
    decide_roles(&mut setup, token.as_ref(), arguments.voter).await?;
    follow_new_place(&mut setup);
    let kit = given.clone().map(|kit| setup.choose_kit(kit));
    let may_write = given.iter().chain(&kit).all(kits::may_write);
    arguments
        .machine
        .apply_mount(&mut setup.machine, may_write)?;
    let wait = arguments.machine.is_foreground().then_some(FOREGROUND_WAIT);
    if let Some(kit) = given.as_ref().filter(|_| arguments.kit.is_some()) {
        replace_refused_certificate(&mut setup, kit, wait).await?;
    }
    if let Some(kit) = &kit {
        replace_read_only_certificate(&mut setup, kit, wait).await?;
    }
    let steps = async |setup: &mut Setup| {
        let in_role = |role| token.as_ref().map(|token| token.for_role(role));
        if setup.machine.has_metad {
            if !setup.machine.metad_exists() {
                join_metad(
                    setup,
                    token
                        .as_ref()
                        .context("repeat the command with its token")?,
                )
                .await?;
            }
            setup.start_metad().await?;
        }
        let token_of_agent = in_role(Role::Agent).map(|token| token.to_string());
        if let Err(error) = setup.start_agent(token_of_agent).await {
            if setup.machine.has_metad {
                notice(&format!(
                    "the cluster counts on the metadata node of this machine now. Repeat this command, or run \
                     `qsfs --local-admin metad remove {} --apply` on another machine with a metadata node",
                    setup.machine.name
                ));
            }
            return Err(error);
        }
        if setup.machine.has_metad {
            setup.wait_for_backends(&setup.admin()?).await?;
        }
        let Some(kit) = &kit else { return Ok(()) };
        let file = setup.cluster_file()?;
        match in_role(Role::Client).filter(|_| !setup.machine.agent_exists()) {
            _ if file.exists() => {}
            Some(token) => {
                setup
                    .using_token(crate::client::join_as_client(
                        &token,
                        setup.machine.name.clone(),
                        &file,
                    ))
                    .await?
            }
            None => Context::new(
                with_given_addresses(&kit.endpoints),
                kit.identity.clone(),
                None,
            )
            .save(&file)?,
        }
        setup.start_volume(kit).await
    };
    setup.run(steps).await
}

/// The option `--home` of a mount depends on the location and the roles, which a client may still change.
fn follow_new_place(Setup { machine, saved, .. }: &mut Setup) {
    let has_changed = machine.location != saved.location || machine.has_metad != saved.has_metad;
    if has_changed && let Some(mode @ (MountMode::Home | MountMode::Shared)) = machine.mount_as {
        let mut options = machine.mount_options();
        machine.set_mode(&mut options, mode);
        machine.mount_options = Some(options);
    }
}

/// Returns the refusal, if the cluster does not accept this certificate. `wait` shortens the client's own deadline.
async fn refusal_of(
    context: &Context,
    kit: &RecoveryKit,
    wait: Option<Duration>,
) -> Option<MetadError> {
    let client = context.client(ClientId::random(&mut os_rng())).ok()?;
    let request = client.volume_by_id(kit.volume_id);
    let answer = match wait {
        Some(wait) => tokio::time::timeout(wait, request).await.ok()?,
        None => request.await,
    };
    answer
        .err()
        .filter(|error| error.kind() == ErrorKind::AccessDenied)
}

/// Gives a client whose certificate is fenced, or of a former authority, that of the kit.
async fn replace_refused_certificate(
    setup: &mut Setup,
    kit: &RecoveryKit,
    wait: Option<Duration>,
) -> anyhow::Result<()> {
    let file = setup.cluster_file()?;
    let Some(present) = Context::load(&file)
        .ok()
        .filter(|_| !setup.machine.is_node())
    else {
        return Ok(());
    };
    if !kit.identity.has_newer_authority_than(present.identity())
        && refusal_of(&present, kit, wait).await.is_none()
    {
        return Ok(());
    }
    take_certificate(setup, &present, kit, wait).await
}

/// Gives a machine that has joined as a reader the certificate of the kit, once its mount shall write.
async fn replace_read_only_certificate(
    setup: &mut Setup,
    kit: &RecoveryKit,
    wait: Option<Duration>,
) -> anyhow::Result<()> {
    let writes = setup.machine.mount_as != Some(MountMode::Reader);
    match Context::load(&setup.cluster_file()?) {
        Ok(present) if writes && present.identity().peer().is_read_only() => {
            take_certificate(setup, &present, kit, wait).await
        }
        _ => Ok(()),
    }
}

async fn take_certificate(
    setup: &mut Setup,
    present: &Context,
    kit: &RecoveryKit,
    wait: Option<Duration>,
) -> anyhow::Result<()> {
    let mut endpoints = present.endpoints().to_vec();
    // A cluster that was recovered from a mirror has a new authority, and may have other addresses.
    if kit.identity.has_newer_authority_than(present.identity()) {
        endpoints.retain(|address| !kit.endpoints.contains(address));
        endpoints.splice(0..0, kit.endpoints.iter().cloned());
    }
    let new = Context::new(endpoints, kit.identity.clone(), None);
    if let Some(refusal) = refusal_of(&new, kit, wait).await {
        return Err(refusal)
            .context("the kit is refused; an admin writes a new one with `qsfs key export-kit`");
    }
    new.save(&setup.cluster_file()?)?;
    setup.has_new_certificate = true;
    setup.restart_mount();
    Ok(())
}

fn read_token(setup: &Setup, arguments: &JoinArguments) -> anyhow::Result<Option<JoinToken>> {
    let given = match &arguments.token_file {
        // The file of a used token may be gone when a container starts again.
        Some(file) if setup.machine.is_node() && !file.exists() => None,
        Some(file) => Some(crate::token::read_file(file)?),
        None => arguments
            .token
            .clone()
            .filter(|text| !text.trim().is_empty()),
    };
    match given {
        Some(text) => Ok(Some(text.parse()?)),
        None if setup.machine.is_node() || setup.machine.is_complete || arguments.kit.is_some() => {
            Ok(None)
        }
        None => questions::ask(
            "Which token has the previous machine printed? Press Enter if you only have a kit",
        ),
    }
}

/// Returns the kit that the user gives, or else the one that an earlier run has saved, and notes its volume.
fn read_kit(setup: &mut Setup, arguments: &JoinArguments) -> anyhow::Result<Option<RecoveryKit>> {
    let saved = setup.saved_kit();
    let has_saved = saved.is_some();
    // The owner may have taken the kit away after the first run.
    let given = arguments
        .kit
        .as_ref()
        .filter(|path| path.exists() || saved.is_none());
    let kit = match given {
        Some(path) => Some(RecoveryKit::load(path)?),
        None if has_saved => saved,
        None if setup.machine.is_complete => None,
        None => questions::ask_with(
            "Where is the recovery kit of the volume? Press Enter if this machine shall not read the files",
            |path| RecoveryKit::load(Path::new(path)),
        )?,
    };
    let machine = &mut setup.machine;
    match &kit {
        // A kit has the name that its volume had when it was written.
        Some(kit) if machine.volume_id == Some(kit.volume_id) => {}
        Some(kit) if has_saved && machine.volume.as_ref() != Some(&kit.volume) => bail!(
            "this machine was set up with the volume {}; mount {} with `qsfs mount`, or with a service of its own",
            machine.volume_name(),
            kit.volume
        ),
        Some(kit) => {
            machine.volume = Some(kit.volume.clone());
            machine.volume_id = Some(kit.volume_id);
        }
        None if machine.is_complete => {}
        None => ensure!(
            machine.volume.is_none(),
            "repeat the command with --kit, for the volume {}",
            machine.volume_name()
        ),
    }
    Ok(kit)
}

fn check_one_cluster(
    setup: &Setup,
    token: Option<&JoinToken>,
    kit: Option<&RecoveryKit>,
) -> anyhow::Result<()> {
    let of_token = token.map(JoinToken::cluster);
    let of_kit = kit.map(|kit| kit.cluster);
    ensure!(
        of_token.zip(of_kit).is_none_or(|(token, kit)| token == kit),
        "the token and the kit belong to different clusters"
    );
    let file = setup.cluster_file()?;
    if let (Some(cluster), true) = (of_token.or(of_kit), file.exists()) {
        let present = Context::load(&file)?;
        ensure!(
            present.cluster() == cluster,
            "{} belongs to another cluster; move it away, or give another file with --cluster FILE",
            file.display()
        );
        if token.is_some_and(|token| token.ca_hash() != present.identity().authority().fingerprint)
        {
            notice(&format!(
                "the token is not used, because this machine has joined under another authority. If the cluster was \
                 made anew from a mirror, move {} and {} away, empty the disks, and repeat this command",
                setup.machine.data.display(),
                file.display()
            ));
        }
    }
    Ok(())
}

/// Decides whether the machine gets a metadata node, and checks all that can be checked before the token is used.
async fn decide_roles(
    setup: &mut Setup,
    token: Option<&JoinToken>,
    wants_vote: bool,
) -> anyhow::Result<()> {
    let has_used_token = setup.machine.join_keys().exists() || setup.cluster_file()?.exists();
    let machine = &mut setup.machine;
    if machine.is_node() {
        return Ok(());
    }
    let is_client = machine.backends.is_empty() && !wants_vote;
    machine.has_metad = false;
    ensure!(
        !is_client || machine.volume.is_some(),
        "this machine would have nothing to do; give its disks with --disk DIR, or a recovery kit with --kit FILE"
    );
    let token = match token {
        _ if is_client && has_used_token => return Ok(()),
        None if is_client => return checks::own_clock(),
        None => bail!(
            "a machine with disks needs a token; `qsfs token create --role metad` on a server makes one"
        ),
        Some(token) => token,
    };
    let role = if is_client { Role::Client } else { Role::Agent };
    ensure!(
        token.role() == Role::Metad || (token.role() == role && !wants_vote),
        "this token is only for the role {}; `qsfs token create --role metad` makes one for any machine",
        token.role()
    );
    let location = (!is_client)
        .then(|| machine.location().map(ToString::to_string))
        .transpose()?;
    let cluster = checks::token_and_clock(token).await?;
    let Some(location) = location else {
        return Ok(());
    };
    // Otherwise the machine would join with its disks alone, and the cluster would miss its vote for good.
    ensure!(
        token.role() != Role::Metad || !cluster.metad_names.contains(&machine.name),
        "the cluster still has a metadata node named {name}. If this machine was installed anew, run `qsfs \
         --local-admin metad remove {name} --apply` on another machine with a metadata node, and repeat this command \
         with the same token. If it is another machine, give it another name with --name",
        name = machine.name
    );
    let is_new = !cluster.locations.contains(&location);
    if let Some(similar) = cluster
        .locations
        .iter()
        .find(|known| is_new && known.eq_ignore_ascii_case(&location))
    {
        bail!(
            "the cluster has the location {similar}; write it in the same way, or choose a clearly different name"
        );
    }
    ensure!(
        is_new || !wants_vote,
        "{location} has a metadata node already, and a vote only helps at another location"
    );
    let needs_metad = is_new && (wants_vote || cluster.locations.len() < METAD_LOCATIONS);
    machine.has_metad = needs_metad && token.role() == Role::Metad;
    if needs_metad && !machine.has_metad {
        notice(&format!(
            "{location} gets no metadata node, because this token is only for an agent"
        ));
    }
    super::disks::check_usable(machine)?;
    choose_address(machine, Some(&token.to_string()))?;
    checks::ports(machine, token).await
}

async fn join_metad(setup: &Setup, token: &JoinToken) -> anyhow::Result<()> {
    let machine = &setup.machine;
    let addresses = machine.metad_addresses();
    let options = JoinOptions {
        token: token.to_string(),
        name: machine
            .name
            .parse()
            .context("give this machine a name with --name")?,
        location: machine.location()?.clone(),
        listen: addresses.listen.to_string(),
        advertise: addresses.advertise,
        data: machine.metad_dir(),
    };
    setup
        .using_token(async { Ok(qsfs_metad::join(options).await.map(drop)?) })
        .await
}
