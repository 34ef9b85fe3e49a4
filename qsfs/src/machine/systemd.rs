//! Runs the processes of a machine as the services of the package.

use super::file::Machine;
use super::services::Service;
use anyhow::{Context as _, bail, ensure};
use qsfs_disk::atomic_file::{self, FileMode};
use qsfs_volume::kit::RecoveryKit;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use tokio::process::Command;

pub(super) const METAD_UNIT: &str = "qsfs-metad";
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

fn unit(machine: &Machine, service: Service) -> String {
    match service {
        Service::Metad => METAD_UNIT.to_owned(),
        Service::Agent => "qsfs-agent".to_owned(),
        Service::Mount => format!("qsfs-mount@{}", machine.volume_name()),
        Service::Gateway => format!("qsfs-s3@{}", machine.volume_name()),
    }
}

/// A line of an environment file. Within double quotes, systemd gives only these four characters a meaning.
fn assignment(name: &str, value: &str) -> String {
    let escape = |text: String, special: char| text.replace(special, &format!("\\{special}"));
    let value = ['\\', '"', '`', '$']
        .into_iter()
        .fold(value.to_owned(), escape);
    format!("{name}=\"{value}\"\n")
}

/// Writes the settings of a mount or a gateway. Returns whether the service had other settings before.
pub(super) fn configure(
    machine: &Machine,
    service: Service,
    cluster: Option<&Path>,
    kit: &RecoveryKit,
) -> anyhow::Result<bool> {
    let mut text = String::new();
    if let (Service::Mount, Some(dir)) = (service, &machine.mount) {
        text += &assignment("DIR", &dir.to_string_lossy());
        text += &assignment("OPTIONS", &machine.mount_options().join(" "));
        // The service must find the cluster file and the kit where this command has put them.
        for name in ["HOME", "XDG_CONFIG_HOME", "XDG_STATE_HOME"] {
            text.extend(std::env::var(name).map(|value| assignment(name, &value)));
        }
        text.extend(cluster.map(|file| assignment("QSFS_CLUSTER", &file.to_string_lossy())));
    }
    if let (Service::Gateway, Some(address)) = (service, machine.s3) {
        text += &assignment("OPTIONS", &format!("--listen {address}"));
        install_gateway_kit(kit, &format!("/etc/qsfs-s3/{}.kit", machine.volume_name()))?;
    }
    let path = PathBuf::from(format!(
        "/etc/default/{}",
        unit(machine, service).replace('@', "-")
    ));
    let former = std::fs::read_to_string(&path).ok();
    atomic_file::replace(&path, text.as_bytes(), FileMode::Private)?;
    Ok(former.is_some_and(|former| former != text))
}

fn install_gateway_kit(kit: &RecoveryKit, path: &str) -> anyhow::Result<()> {
    let group = nix::unistd::Group::from_name(GATEWAY_GROUP)?;
    let group = group
        .with_context(|| format!("the group {GATEWAY_GROUP} is missing; install the package"))?;
    kit.save(Path::new(path))?;
    chown(path, None, Some(group.gid.as_raw()))
        .and_then(|()| std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o640)))
        .with_context(|| format!("giving {path} to the group {GATEWAY_GROUP}"))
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
            "the {service} did not start. Solve that, and repeat this command. `journalctl -u {unit}` says:\n{}",
            log.trim()
        );
    }
    Ok(())
}

/// Stops a service, and keeps it from starting at boot.
pub(super) async fn disable(machine: &Machine, service: Service) -> anyhow::Result<()> {
    systemctl(&["disable", "--now", &unit(machine, service)]).await
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_directory_stays_text_in_an_environment_file() {
        assert_eq!(
            super::assignment("DIR", r#"/mnt/a "$b\"#),
            "DIR=\"/mnt/a \\\"\\$b\\\\\"\n"
        );
    }
}
