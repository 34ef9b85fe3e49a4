//! What a set-up prints at its end.

use super::Setup;
use crate::disks;
use crate::environment_file::join_words;
use crate::file::Machine;
use crate::options::MODE_NAMES;
use qsfs_admin::units;
use qsfs_agent::internal::{configured_backends, could_keep_tails_on_ssd};
use qsfs_metad::node::datadir::DataDir;
use qsfs_proto::api::Role;
use qsfs_volume::kit::RecoveryKit;
use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

/// Lifetime of the token for the next machine, which may be at another home.
pub(super) const NEXT_TOKEN_TTL: Duration = Duration::from_secs(24 * 3_600);
/// Time for the cluster to say which disks are retired.
const DISKS_WAIT: Duration = Duration::from_secs(3);

fn options_line(words: &[String]) -> String {
    match words {
        [] => String::new(),
        _ => format!("    options      {}\n", join_words(words)),
    }
}

/// Describes the mount and the gateway of the chosen volume.
fn volume_lines(machine: &Machine) -> anyhow::Result<String> {
    let mut text = String::new();
    if let Some(dir) = &machine.volume().mount {
        let mounted = qsfs_fuse_client::fuse::MountedVolume::find(dir);
        let how = match mounted {
            None => ", not mounted yet",
            Some(mounted) if mounted.options().contains(&"ro".to_owned()) => ", read-only",
            Some(_) => "",
        };
        writeln!(
            text,
            "  volume         {} at {}{how}",
            machine.volume_name(),
            dir.display()
        )?;
        let mut added = machine.mount_options();
        for name in MODE_NAMES.into_iter().chain(["allow-other"]) {
            added.unset(name);
        }
        text += &options_line(&added.words());
    }
    if let Some(address) = machine.volume().s3 {
        let scheme = if machine.volume().s3_options.has("tls-cert") {
            "https"
        } else {
            "http"
        };
        writeln!(text, "  S3 gateway     {scheme}://{address}")?;
        text += &options_line(&machine.volume().s3_options.words());
    }
    Ok(text)
}

impl Setup {
    /// Whether this file opens the volume. The owner may have taken it away, or rotated the key.
    fn is_current_kit(&self, path: &Path) -> bool {
        RecoveryKit::load(path)
            .is_ok_and(|kit| self.saved_kit().is_some_and(|saved| kit.has_key_of(&saved)))
    }

    pub(super) async fn print_summary(&self) -> anyhow::Result<()> {
        let machine = &self.machine;
        let mut text = match &machine.location {
            Some(location) => format!("{} at {location} is set up:\n", machine.name),
            None => format!("{} is set up:\n", machine.name),
        };
        if machine.has_metad {
            writeln!(
                text,
                "  metadata node  {}",
                DataDir::read(&machine.metad_dir())?.0.advertise
            )?;
        }
        let backends =
            match tokio::time::timeout(DISKS_WAIT, disks::in_service(machine, &self.cluster)).await
            {
                Ok(Ok(serving)) => serving,
                _ => {
                    configured_backends(&machine.agent_dir())
                        .unwrap_or_default()
                        .0
                }
            };
        for backend in backends {
            writeln!(
                text,
                "  disk           {}, up to {}",
                backend.dir.display(),
                units::bytes(backend.capacity_bytes)
            )?;
        }
        for one in machine.for_each_volume() {
            text += &volume_lines(&one)?;
        }
        if could_keep_tails_on_ssd(&machine.agent_dir()) {
            writeln!(
                text,
                "\nThe disks spin, and this machine has an SSD. To let them sleep, see docs/guide/quiet-disks.md, and \
                 run:\n  qsfs agent set --data {} --tails {} --maintenance-at 03:00 --apply",
                machine.agent_dir().display(),
                machine.data.display()
            )?;
        }
        if let Some(kit) = machine
            .volume()
            .kit
            .as_ref()
            .filter(|kit| self.is_current_kit(kit))
        {
            writeln!(
                text,
                "\nThe recovery kit is {}.\nCopy it to a place outside this home, such as a password manager or \
                 a USB stick.\n\
                 Without the kit, nobody can read the volume. With it, anybody can.",
                kit.display()
            )?;
        }
        self.frontend.print(&text)?;
        if machine.has_metad
            && let Err(error) = self.print_next_steps().await
        {
            self.frontend.notice(&format!(
                "the cluster does not answer now ({error:#}); `qsfs status` says why"
            ));
        }
        Ok(())
    }

    async fn print_next_steps(&self) -> anyhow::Result<()> {
        let admin = self.admin()?;
        let mut text = String::new();
        for volume in admin.client().status().await?.volumes {
            writeln!(text, "\n{}: {}", volume.name, volume.survives)?;
            if !volume.advice.is_empty() {
                writeln!(text, "{}", volume.advice)?;
            }
        }
        let token = qsfs_admin::tokens::create(&admin, Role::Metad, NEXT_TOKEN_TTL).await?;
        writeln!(
            text,
            "\nTo add the next machine, run this there within a day. Keep the token secret:\n  qsfs join {token}"
        )?;
        self.frontend.print(&text)
    }
}
