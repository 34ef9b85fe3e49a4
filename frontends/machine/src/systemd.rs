//! Runs the processes of a machine as the services of the package.
//!
//! The files in `/etc/default` own the settings of the mount and the gateway, and people edit them. So a set-up reads
//! them before it decides anything, and afterwards writes only the variables whose meaning has changed.

use super::environment_file::{EnvironmentFile, join_words, split_words};
use super::file::{GATEWAY_ADDRESS, Machine, parse_gateway_address};
use super::options::ServiceOptions;
use super::services::Service;
use crate::frontend::Frontend;
use crate::volumes::MountMode;
use anyhow::{Context as _, bail, ensure};
use qsfs_admin::internal::MACHINE_DATA_DIR;
use qsfs_admin::pinned_volume;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use tokio::process::Command;

pub(super) const METAD_UNIT: &str = "qsfs-metad";
const UNITS_DIR: &str = "/etc/systemd/system";
/// The group through which the service of a gateway reads its kit.
const GATEWAY_GROUP: &str = "qsfs-s3";

pub(super) async fn systemctl(words: &[&str]) -> anyhow::Result<()> {
    let output = Command::new("systemctl")
        .args(words)
        .output()
        .await
        .context("running systemctl")?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "`systemctl {}` failed: {}",
        words.join(" "),
        said.trim()
    );
    Ok(())
}

/// Fails unless this process can set up the services.
pub(super) async fn check() -> anyhow::Result<()> {
    ensure!(
        nix::unistd::geteuid().is_root(),
        "only root can set up services; use sudo, or run the processes as yourself with --data DIR"
    );
    let advice =
        "the services of QSFS are not installed; install the package, or give --foreground";
    systemctl(&["cat", METAD_UNIT]).await.context(advice)
}

fn unit_for(service: Service, volume: &str) -> String {
    match service {
        Service::Metad => METAD_UNIT.to_owned(),
        Service::Agent => "qsfs-agent".to_owned(),
        Service::Mount => format!("qsfs-mount@{volume}"),
        Service::Gateway => format!("qsfs-s3@{volume}"),
    }
}

fn settings_path(unit: &str) -> PathBuf {
    Path::new("/etc/default").join(unit.replace('@', "-"))
}

/// The name of the volume in the unit of a service. After a rename, the owner may have moved the service to the new
/// name, and may have given the former name to the service of another volume.
fn instance(machine: &Machine, service: Service) -> &str {
    let files: Vec<_> = machine
        .volume()
        .names()
        .filter_map(|name| {
            let path = settings_path(&unit_for(service, name.as_str()));
            Some((name.as_str(), EnvironmentFile::load(&path).ok()??))
        })
        .collect();
    let mut pinned = files.iter().filter(|(_, file)| {
        let pin = file.get(pinned_volume::VARIABLE).zip(machine.volume().id);
        pin.is_some_and(|(pin, id)| pin.ends_with(&id.to_string()))
    });
    pinned
        .next_back()
        .or(files.last())
        .map_or(machine.volume_name(), |(name, _)| name)
}

fn unit(machine: &Machine, service: Service) -> String {
    unit_for(service, instance(machine, service))
}

/// Takes the settings of the mount and the gateway from their files, as far as these exist.
pub(super) fn read_settings(machine: &mut Machine) -> anyhow::Result<()> {
    for service in [Service::Mount, Service::Gateway] {
        if let Some(file) = EnvironmentFile::load(&settings_path(&unit(machine, service)))? {
            adopt(machine, service, &file);
        }
    }
    Ok(())
}

/// Whether a service starts at boot.
pub(super) fn is_enabled(machine: &Machine, service: Service) -> bool {
    let link = format!("{}.service", unit(machine, service));
    let targets = qsfs_admin::mount_users::entries(Path::new(UNITS_DIR));
    targets.into_iter().any(|dir| {
        dir.extension().is_some_and(|kind| kind == "wants") && dir.join(&link).is_symlink()
    })
}

/// Takes the place and the options of a mount that the owner has enabled by hand, if there is one.
pub(super) fn adopt_mount(machine: &mut Machine) -> anyhow::Result<()> {
    if is_enabled(machine, Service::Mount) {
        let file = EnvironmentFile::load(&settings_path(&unit(machine, Service::Mount)))?;
        let volume = machine.volume_mut();
        volume.mount = Some(PathBuf::new());
        volume.mount_as = Some(MountMode::Writer);
        adopt(machine, Service::Mount, &file.unwrap_or_default());
    }
    Ok(())
}

/// The defaults are those of the units.
fn adopt(machine: &mut Machine, service: Service, file: &EnvironmentFile) {
    let mut options = ServiceOptions::from(split_words(&file.get("OPTIONS").unwrap_or_default()));
    if service == Service::Mount {
        let usual = Path::new("/mnt").join(instance(machine, service));
        if let Some(dir) = &mut machine.volume_mut().mount {
            *dir = file.get("DIR").map_or(usual, PathBuf::from);
        }
        machine.volume_mut().mount_as = machine.volume().mount_as.map(|_| options.mount_mode());
        machine.volume_mut().mount_options = Some(options);
    } else {
        let listen = options.value("listen").unwrap_or(GATEWAY_ADDRESS);
        machine.volume_mut().s3 = machine
            .volume()
            .s3
            .map(|saved| parse_gateway_address(listen).unwrap_or(saved));
        options.unset("listen");
        machine.volume_mut().s3_options = options;
    }
}

/// Writes the settings of a mount or a gateway that differ from those in its file.
pub(super) fn write_settings(
    machine: &Machine,
    service: Service,
    cluster: Option<&Path>,
    frontend: &dyn Frontend,
) -> anyhow::Result<()> {
    let cluster = machine.volume().cluster_file.as_deref().or(cluster);
    let path = settings_path(&unit(machine, service));
    let former = EnvironmentFile::load(&path)?;
    let mut file = former.clone().unwrap_or_else(EnvironmentFile::with_header);
    let mut present = machine.clone();
    adopt(&mut present, service, &file);
    if let (Service::Mount, Some(dir)) = (service, &machine.volume().mount) {
        if former.is_none() || present.volume().mount != machine.volume().mount {
            file.set("DIR", &dir.to_string_lossy());
        }
        if former.is_none() || present.mount_options() != machine.mount_options() {
            file.set("OPTIONS", &join_words(&machine.mount_options().words()));
        }
        // The service must find the cluster file and the kit where this command has put them. Later, other values
        // would part the mount from its state directory, which may have unpushed changes.
        for name in ["HOME", "XDG_CONFIG_HOME", "XDG_STATE_HOME"] {
            match (std::env::var(name).ok(), file.get(name)) {
                (Some(own), _) if former.is_none() => file.set(name, &own),
                (_, None) if name == "HOME" => {}
                (own, kept) if own != kept => frontend.notice(&format!(
                    "{name} differs between this command and {}, so the mount may not find a new kit or certificate. \
                     To give it one, repeat this command with the value of that file",
                    path.display()
                )),
                _ => {}
            }
        }
        if let Some(cluster) =
            cluster.filter(|_| former.is_none() || machine.volume().outdated.contains(&service))
        {
            file.set("QSFS_CLUSTER", &cluster.to_string_lossy());
        }
    } else if former.is_none() || present.gateway_words() != machine.gateway_words() {
        file.set("OPTIONS", &join_words(&machine.gateway_words()));
    }
    if let Some(pin) = machine.volume().pin(instance(machine, service)) {
        file.set(pinned_volume::VARIABLE, &pin);
    }
    match former.as_ref() == Some(&file) {
        true => Ok(()),
        false => file.save(&path),
    }
}

/// Returns a lookup of the variables that the service of the metadata node gets at its next start, if this process can
/// read their file.
pub fn metad_variables() -> Option<impl Fn(&str) -> Option<String>> {
    let file = EnvironmentFile::load(&settings_path(METAD_UNIT)).ok()??;
    Some(move |name: &str| file.get(name))
}

/// Empties the variables that would replace the saved destination of notifications. Returns whether any was set.
pub(super) fn clear_notify_variables() -> anyhow::Result<bool> {
    let path = settings_path(METAD_UNIT);
    let Some(former) = EnvironmentFile::load(&path)? else {
        return Ok(false);
    };
    let mut file = former.clone();
    for name in ["QSFS_NOTIFY", "QSFS_NOTIFY_COMMAND"] {
        if file.get(name).is_some() {
            file.set(name, "");
        }
    }
    if file != former {
        file.save(&path)?;
    }
    Ok(file != former)
}

pub(super) fn gateway_kit(machine: &Machine) -> PathBuf {
    format!("/etc/qsfs-s3/{}.kit", instance(machine, Service::Gateway)).into()
}

/// Lets the service of a gateway read a file.
pub(super) fn give_to_gateway(path: &Path) -> anyhow::Result<()> {
    let group = nix::unistd::Group::from_name(GATEWAY_GROUP)?;
    let group = group
        .with_context(|| format!("the group {GATEWAY_GROUP} is missing; install the package"))?;
    chown(path, None, Some(group.gid.as_raw()))
        .and_then(|()| std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o640)))
        .with_context(|| format!("giving {} to the group {GATEWAY_GROUP}", path.display()))
}

/// Enables a service, and waits until it serves. With `anew`, a running service is restarted.
pub(super) async fn start(machine: &Machine, service: Service, anew: bool) -> anyhow::Result<()> {
    let unit = unit(machine, service);
    systemctl(&["enable", &unit]).await?;
    if systemctl(&[if anew { "restart" } else { "start" }, &unit])
        .await
        .is_err()
    {
        let log = Command::new("journalctl")
            .args(["--unit", &unit, "--lines=6", "--output=cat"])
            .output()
            .await;
        let log = log
            .map(|log| String::from_utf8_lossy(&log.stdout).into_owned())
            .unwrap_or_default();
        bail!(
            "the {} did not start. Solve that, and repeat this command. `journalctl -u {unit}` says:\n{}",
            machine.title(service),
            log.trim()
        );
    }
    Ok(())
}

/// The target that the unit of a mount starts each time that it has mounted.
fn mounted_target(unit: &str) -> String {
    format!(
        "{}.target",
        unit.replacen("qsfs-mount@", "qsfs-mounted@", 1)
    )
}

/// The links to the services that start and stop with the unit of a mount.
fn tied_services(unit: &str) -> Vec<PathBuf> {
    let wants = Path::new(UNITS_DIR).join(format!("{}.wants", mounted_target(unit)));
    qsfs_admin::mount_users::entries(&wants)
}

/// Starts the services that are tied to the mounts of the machine with this data directory. A database fails while its
/// volume is read-only, and a takeover mounts nothing anew.
pub async fn start_tied_services(data: &Path) -> anyhow::Result<()> {
    let machine = Machine::load(data)?.filter(|_| data == Path::new(MACHINE_DATA_DIR));
    for one in machine.iter().flat_map(Machine::for_each_volume) {
        let unit = unit(&one, Service::Mount);
        if is_enabled(&one, Service::Mount) && !tied_services(&unit).is_empty() {
            systemctl(&["start", "--no-block", &mounted_target(&unit)]).await?;
        }
    }
    Ok(())
}

/// Stops a service, and keeps it from starting at boot.
pub(super) async fn disable(
    machine: &Machine,
    service: Service,
    frontend: &dyn Frontend,
) -> anyhow::Result<()> {
    let unit = unit(machine, service);
    systemctl(&["disable", "--now", &unit]).await?;
    for link in tied_services(&unit) {
        let tied = link.file_name().unwrap_or_default().display();
        frontend.notice(&format!(
            "warning: {tied} is tied to this volume, and mounts it again whenever it starts. Disable that service, or \
             remove its file qsfs.conf below {UNITS_DIR}"
        ));
    }
    Ok(())
}
