//! `qsfs join`: add this machine to a cluster.
//!
//! A machine with disks runs an agent. It also runs a metadata node if it is the first machine of the second or the
//! third location, or later with `--voter`. A machine without disks is a client. Any machine with a kit mounts
//! its volume.

mod certificate;

use super::file::Machine;
use super::request::{JoinRequest, choose_address};
use super::setup::Setup;
use super::{checks, kits, questions};
use crate::client::join_as_client;
use crate::frontend::Frontend;
use crate::roles::{Applicant, JoinRefusal, MetadChoice};
use crate::services::Service;
use crate::volumes::MountMode;
use anyhow::{Context as _, bail, ensure};
use qsfs_admin::cluster_file;
use qsfs_admin::internal::ClusterChoice;
use qsfs_metad::JoinOptions;
use qsfs_proto::ErrorKind;
use qsfs_proto::api::Role;
use qsfs_proto::context::Context;
use qsfs_proto::internal::preview;
use qsfs_proto::token::JoinToken;
use qsfs_volume::kit::RecoveryKit;
use std::path::Path;
use std::time::Duration;

/// A container repeats its command at every start, and must also start without the cluster.
const FOREGROUND_WAIT: Duration = Duration::from_secs(3);

/// What the steps need from the decision.
struct JoinPlan {
    token: Option<JoinToken>,
    /// The kit to continue with.
    kit: Option<RecoveryKit>,
    /// The kit that the command names.
    given_kit: Option<RecoveryKit>,
    /// Whether the steps must ask the cluster again which certificate the machine shall use.
    is_certificate_open: bool,
}

/// Adds this machine to a cluster. Without systemd, it then runs the processes until a signal comes.
pub async fn join(
    request: JoinRequest,
    cluster: &ClusterChoice,
    frontend: &'static dyn Frontend,
) -> anyhow::Result<()> {
    let mut setup = Setup::open(&request.machine, false, cluster, frontend).await?;
    let plan = match decide(&mut setup, &request).await {
        Ok(decided) => decided,
        Err(refusal) => return setup.run_unchanged(refusal).await,
    };
    let steps = async |setup: &mut Setup| take_steps(setup, &request, &plan).await;
    setup
        .run(async |setup| setup.take_steps(plan.kit.as_ref(), steps).await)
        .await
}

/// Decides what the machine becomes.
async fn decide(setup: &mut Setup, request: &JoinRequest) -> anyhow::Result<JoinPlan> {
    let token = read_token(setup, request)?;
    let wait = setup.must_keep_running().then_some(FOREGROUND_WAIT);
    if let Some(token) = token.as_ref().filter(|_| request.voter) {
        check_node_is_member(setup, token, wait).await?;
    }
    // With a new metadata node, the first machine becomes like any other.
    let machine = &setup.machine;
    let gets_new_node =
        request.voter && token.is_some() && (!machine.metad_exists() || machine.was_complete);
    if !gets_new_node && (token.is_some() || request.kit.is_none()) {
        setup.check_command(false)?;
    }
    let frontend = setup.frontend;
    setup.machine.has_metad |= request.voter && !setup.machine.is_node();
    request.machine.apply_place(&mut setup.machine, frontend)?;
    if let Some(missing) = request.kit.as_ref().filter(|path| !path.exists()) {
        setup.choose_by_former_kit(missing)?;
    }
    let given = read_kit(setup, request)?;
    check_one_cluster(setup, token.as_ref(), given.as_ref())?;
    if let Some(kit) = &given {
        setup.choose_by_kit(kit).await?;
    }
    if let Some(path) = request.kit.as_ref().filter(|path| path.exists()) {
        setup.note_kit_path(path)?;
    }
    if !gets_new_node && !setup.concerns_further_volume() {
        setup.check_command(false)?;
    }
    match decide_roles(setup, token.as_ref(), request.voter).await {
        // The steps ask again.
        Err(error)
            if setup.must_keep_running() && qsfs_admin::kind_of(&error) == ErrorKind::NoQuorum =>
        {
            setup.machine.begin_change();
        }
        decided => decided?,
    }
    follow_new_place(setup);
    setup.plan_webhook(request.machine.notify.as_ref())?;
    let kit = given.clone().map(|kit| setup.choose_kit(kit));
    let may_write = given.iter().chain(&kit).all(kits::may_write);
    request
        .machine
        .apply_mount(&mut setup.machine, may_write, frontend)?;
    // A machine that has only read so far may bring the disks of a second home now.
    let gets_disks = setup.saved.backends.is_empty() && !setup.machine.backends.is_empty();
    let awaits_policy = &mut setup.machine.volume_mut().awaits_policy;
    *awaits_policy =
        (*awaits_policy || gets_disks) && kit.is_some() && may_write && !request.keep_policy;
    let given_kit = given.filter(|_| request.kit.is_some());
    let is_open = !certificate::update(setup, (given_kit.as_ref(), kit.as_ref()), wait).await?;
    let is_certificate_open = is_open && setup.must_keep_running();
    if is_certificate_open {
        setup.machine.begin_change();
    } else if is_open {
        frontend.notice(&format!(
            "warning: {}; repeat this command when the cluster answers",
            certificate::UNANSWERED
        ));
    }
    Ok(JoinPlan {
        token,
        kit,
        given_kit,
        is_certificate_open,
    })
}

async fn take_steps(
    setup: &mut Setup,
    request: &JoinRequest,
    plan: &JoinPlan,
) -> anyhow::Result<()> {
    let token = plan.token.as_ref();
    let kit = plan.kit.as_ref();
    if plan.is_certificate_open {
        let is_decided = certificate::update(setup, (plan.given_kit.as_ref(), kit), None).await?;
        ensure!(is_decided, certificate::UNANSWERED);
    }
    let in_role = |role| token.map(|token| token.for_role(role));
    let needed_token = || token.context("repeat the command with its token");
    if setup.must_keep_running() && !setup.machine.is_node() {
        let former = setup.machine.mount_options();
        decide_roles(setup, token, request.voter).await?;
        follow_new_place(setup);
        if setup.machine.mount_options() != former {
            setup.machine.volume_mut().outdated.insert(Service::Mount);
        }
        setup.machine.save()?;
    }
    let machine = &setup.machine;
    let has_node = machine.has_metad && machine.metad_exists() && !machine.is_first;
    if request.voter && machine.is_set_up() && machine.is_node() && !has_node {
        add_metad(setup, request, needed_token()?, kit).await?;
    }
    let gets_node = setup.machine.has_metad && !setup.machine.metad_exists();
    if setup.machine.has_metad {
        if gets_node {
            join_metad(setup, needed_token()?).await?;
        }
        setup.start_metad().await?;
        if request.voter {
            become_admin(setup).await?;
        }
    }
    let token_of_agent = in_role(Role::Agent).map(|token| token.to_string());
    if let Err(error) = setup.start_agent(token_of_agent).await {
        if setup.machine.has_metad && !setup.saved.is_set_up() {
            setup.give_up_join(gets_node).await;
        }
        return Err(error);
    }
    if setup.machine.has_metad {
        setup.wait_for_backends(&setup.admin()?).await?;
    }
    let Some(kit) = kit else { return Ok(()) };
    let file = setup.cluster_file()?;
    let is_new_client =
        !setup.machine.agent_exists() && !file.exists() && setup.machine.chosen == 0;
    if let Some(token) = in_role(Role::Client).filter(|_| is_new_client) {
        let name = setup.machine.name.clone();
        let join = async |settings: &_| join_as_client(&token, name, &file, settings).await;
        setup.using_token(join).await?;
    }
    setup.start_volume(kit).await?;
    setup.give_second_copy().await
}

/// Refuses to go on with a metadata node that the cluster has removed. Only an unused token can show that.
async fn check_node_is_member(
    setup: &Setup,
    token: &JoinToken,
    wait: Option<Duration>,
) -> anyhow::Result<()> {
    let machine = &setup.machine;
    let is_of_token = |own: Context| {
        own.cluster() == token.cluster()
            && own.identity().authority().fingerprint == token.ca_hash()
    };
    if !machine.is_set_up()
        || !cluster_file::local_admin(&machine.metad_dir()).is_ok_and(is_of_token)
    {
        return Ok(());
    }
    let asking = preview(token, &[], setup.cluster.addresses());
    let answer = tokio::time::timeout(wait.unwrap_or(Duration::MAX), asking).await;
    ensure!(
        !matches!(answer, Ok(Ok(cluster)) if !cluster.metad_names.contains(&machine.name)),
        "the cluster does not have the metadata node of this machine. After a takeover, that node returns by \
         itself. If you have removed it with `qsfs metad remove`, stop its service, delete {}, and repeat this \
         command with the same token",
        machine.metad_dir().display()
    );
    Ok(())
}

/// Gives a metadata node to a machine that has joined without one. Its mount then follows the main home.
async fn add_metad(
    setup: &mut Setup,
    request: &JoinRequest,
    token: &JoinToken,
    kit: Option<&RecoveryKit>,
) -> anyhow::Result<()> {
    let machine = &setup.machine;
    // After an interruption, the cluster may have the node already.
    if !machine.metad_exists() && !machine.join_keys().exists() {
        let given = setup.cluster.addresses();
        let cluster = checks::token_and_clock(token, given).await?;
        ensure!(
            !cluster.metad_names.contains(&machine.name),
            JoinRefusal::NameTaken(machine.name.clone())
        );
        let location = machine.location()?.to_string();
        if cluster.locations.contains(&location) {
            setup.frontend.notice(&format!(
                "{location} gets a second metadata node, which only helps to replace the first. When `qsfs metad \
                 members` shows this one as up, remove the other with `qsfs --local-admin metad remove NAME --apply`"
            ));
        }
        let only_metad = Machine {
            has_metad: true,
            backends: Vec::new(),
            ..machine.clone()
        };
        checks::ports(&only_metad, token, given).await?;
    }
    if !machine.metad_exists() {
        join_metad(setup, token).await?;
    }
    let machine = &mut setup.machine;
    let had_metad = std::mem::replace(&mut machine.has_metad, true);
    machine.is_first = false;
    let mode = match machine.volume().mount_as {
        Some(MountMode::Reader)
            if request.machine.mount_as.is_none() && kit.is_some_and(kits::may_write) =>
        {
            Some(if machine.volume().s3.is_some() {
                MountMode::Shared
            } else {
                MountMode::Home
            })
        }
        mode => mode.filter(|mode| *mode == MountMode::Shared),
    };
    if let Some(mode) = mode.filter(|_| !had_metad) {
        machine.change_mode(mode);
        machine.volume_mut().outdated.insert(Service::Mount);
        if mode == MountMode::Home && machine.volume().mount.is_some() {
            setup.frontend.notice(
                "the mount now writes while this is the main home; --mount-as reader undoes that",
            );
        }
    }
    machine.save()
}

/// Gives a machine that has joined as a client the cluster file of an admin, as every other metadata node has.
async fn become_admin(setup: &mut Setup) -> anyhow::Result<()> {
    let file = setup.cluster_file()?;
    if Context::load(&file)?.identity().peer().role == Role::Client {
        cluster_file::create(&file, &setup.machine.metad_dir(), cluster_file::ADMIN).await?;
        setup.machine.volume_mut().outdated.insert(Service::Mount);
    }
    Ok(())
}

/// The option `--home` of a mount depends on the location and the roles, which a client may still change.
fn follow_new_place(Setup { machine, saved, .. }: &mut Setup) {
    let has_changed = machine.location != saved.location || machine.has_metad != saved.has_metad;
    if has_changed
        && let Some(mode @ (MountMode::Home | MountMode::Shared)) = machine.volume().mount_as
    {
        machine.change_mode(mode);
    }
}

fn read_token(setup: &Setup, request: &JoinRequest) -> anyhow::Result<Option<JoinToken>> {
    // The file of a used token may be gone when a container starts again. Docker then puts a directory in its place.
    if let Some(error) = &request.token_file_error
        && !setup.machine.is_node()
    {
        bail!("{error:#}");
    }
    match &request.token {
        Some(text) => Ok(Some(text.parse()?)),
        None if setup.machine.is_node() || setup.machine.is_set_up() || request.kit.is_some() => {
            Ok(None)
        }
        None => questions::ask(
            setup.frontend,
            "Which token has the previous machine printed? Press Enter if you only have a kit",
        ),
    }
}

/// Returns the kit that the user gives, or else the one that an earlier run has saved.
fn read_kit(setup: &Setup, request: &JoinRequest) -> anyhow::Result<Option<RecoveryKit>> {
    let saved = setup.saved_kit();
    let has_saved = saved.is_some();
    // The owner may have taken the kit away after the first run.
    let given = request.kit.as_ref();
    let given = given.filter(|path| path.exists() || saved.is_none());
    let kit = match given {
        Some(path) => Some(RecoveryKit::load(path)?),
        None if has_saved => saved,
        None if setup.machine.is_set_up() => None,
        None => questions::ask_with(
            setup.frontend,
            "Where is the recovery kit of the volume? Press Enter if this machine shall not read the files",
            |path| RecoveryKit::load(Path::new(path)),
        )?,
    };
    let machine = &setup.machine;
    ensure!(
        kit.is_some() || machine.is_set_up() || machine.volume().name.is_none(),
        "repeat the command with --kit, for the volume {}",
        machine.volume_name()
    );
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
            setup.frontend.notice(&format!(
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
        // The owner may have deleted a node that the cluster has removed.
        if wants_vote && machine.is_set_up() && !(machine.has_metad && machine.metad_exists()) {
            let token = token.context(
                "--voter needs a token; `qsfs token create --role metad` on a server makes one",
            )?;
            ensure!(
                token.role() == Role::Metad,
                JoinRefusal::TokenRole(token.role())
            );
            machine.begin_change();
        }
        return Ok(());
    }
    let is_client = machine.backends.is_empty() && !wants_vote;
    machine.has_metad = false;
    ensure!(
        !is_client || machine.volume().name.is_some(),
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
    let applicant = Applicant {
        token_role: token.role(),
        has_disks: !machine.backends.is_empty(),
        wants_vote,
    };
    applicant.check_token()?;
    let location = (!is_client)
        .then(|| machine.location().map(ToString::to_string))
        .transpose()?;
    let given = setup.cluster.addresses();
    let cluster = checks::token_and_clock(token, given).await?;
    let Some(location) = location else {
        return Ok(());
    };
    let choice = applicant.choose_metad(
        (&machine.name, &location),
        (&cluster.metad_names, &cluster.locations),
    )?;
    machine.has_metad = choice == MetadChoice::Runs;
    if choice == MetadChoice::NotAllowed {
        setup.frontend.notice(&format!(
            "{location} gets no metadata node, because this token is only for an agent"
        ));
    }
    super::disks::check_usable(machine)?;
    choose_address(machine, Some(&token.to_string()), setup.frontend)?;
    checks::ports(machine, token, given).await
}

async fn join_metad(setup: &mut Setup, token: &JoinToken) -> anyhow::Result<()> {
    // After an interruption, the token may be used up, and the join continues all the same.
    if let Ok(cluster) = preview(token, &[], setup.cluster.addresses()).await {
        setup.inherit_webhook(cluster);
    }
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
        .using_token(async |settings| {
            Ok(qsfs_metad::internal::join_with(options, settings)
                .await
                .map(drop)?)
        })
        .await
}
