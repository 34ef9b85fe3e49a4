//! The options that let the data disks of an agent sleep, for `qsfs agent set`, `agent join`, `init` and `join`.

use anyhow::{Context as _, ensure};
use clap::Args;
use qsfs_admin::internal::ParseError;
use qsfs_agent::control::{self, AgentChange};
use qsfs_agent::internal::{MaintenanceTime, PendingJoin, TAILS_ROOT, keeps_tails_in};
use serde::{Deserialize, Serialize};
use std::fs::DirBuilder;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, lchown};
use std::path::{Path, PathBuf};

/// The value of an option that can also be `off`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct OrOff<T>(Option<T>);

/// Where an agent keeps tails, and when it wakes its disks.
#[derive(Debug, Clone, Default, Args)]
#[command(about = None, long_about = None)]
pub struct QuietArguments {
    /// Directory on an SSD in which the agent keeps tails, so that the data disks can sleep; off keeps them on the
    /// data disks
    #[arg(long, value_name = "DIR|off", value_parser = parse_tails, help_heading = "Disks")]
    tails: Option<OrOff<PathBuf>>,
    /// Local time of day at which scrubs, deletions and other routine jobs wake the data disks, such as 03:00; with
    /// off, each job runs when it is due
    #[arg(long, value_name = "HH:MM|off", value_parser = parse_time, help_heading = "Disks")]
    maintenance_at: Option<OrOff<MaintenanceTime>>,
}

/// The values that a set-up has last passed to its agent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AppliedQuiet {
    tails: Option<PathBuf>,
    maintenance_at: Option<String>,
}

fn is_off(text: &str) -> bool {
    ["off", "no", "none"].contains(&text.trim().to_lowercase().as_str())
}

fn parse_tails(text: &str) -> Result<OrOff<PathBuf>, ParseError> {
    let dir = (!is_off(text))
        .then(|| std::path::absolute(text))
        .transpose();
    dir.map(OrOff)
        .map_err(|_| ParseError::new("write a directory, such as /var/lib/qsfs, or off"))
}

fn parse_time(text: &str) -> Result<OrOff<MaintenanceTime>, ParseError> {
    let time = (!is_off(text))
        .then(|| text.parse::<MaintenanceTime>())
        .transpose();
    time.map(OrOff)
        .map_err(|error| ParseError::new(format!("{error}, or off")))
}

impl QuietArguments {
    /// Whether any of these options was given.
    pub const fn is_given(&self) -> bool {
        self.tails.is_some() || self.maintenance_at.is_some()
    }

    fn tails_dir(&self) -> Option<&Path> {
        self.tails.as_ref()?.0.as_deref()
    }

    /// Leaves out a directory for tails that the agent has already. A container repeats its set-up at every start,
    /// which must not create that directory on the bare mount point of an absent SSD.
    pub(crate) fn without_known_tails(mut self, data: &Path) -> Self {
        if self
            .tails_dir()
            .is_some_and(|dir| keeps_tails_in(data, dir))
        {
            self.tails = None;
        }
        self
    }

    /// Leaves out the values that were applied before, and notes the others. The restart of a container must not undo
    /// a later `qsfs agent set`.
    pub(crate) fn without_repeated(mut self, applied: &mut AppliedQuiet) -> Self {
        self.tails.take_if(|OrOff(dir)| {
            let dir = dir.clone().unwrap_or_else(|| "off".into());
            applied.tails.replace(dir.clone()) == Some(dir)
        });
        self.maintenance_at.take_if(|OrOff(time)| {
            let time = time.map_or_else(|| "off".to_owned(), |time| time.to_string());
            applied.maintenance_at.replace(time.clone()) == Some(time)
        });
        self
    }

    /// Refuses a directory that does not exist, because its disk may not be mounted.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        if let Some(dir) = self.tails_dir() {
            ensure!(
                dir.is_dir(),
                "{} is not a directory; give --tails an existing one on an SSD, such as /var/lib/qsfs",
                dir.display()
            );
        }
        Ok(())
    }

    /// Creates the directory of the tails for the agent with the data directory `data`, whose user may not do that.
    fn create_dir(&self, data: &Path) -> anyhow::Result<()> {
        let Some(root) = self.tails_dir().map(|dir| dir.join(TAILS_ROOT)) else {
            return Ok(());
        };
        let create = || -> io::Result<()> {
            let owner = data.metadata()?;
            match DirBuilder::new().mode(0o700).create(&root) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
                created => {
                    created.and_then(|()| lchown(&root, Some(owner.uid()), Some(owner.gid())))
                }
            }
        };
        create().with_context(|| {
            format!(
                "creating {}; give --tails another directory",
                root.display()
            )
        })
    }

    /// Gives the settings to an agent that is joining. Its data directory must have its final owner.
    pub(crate) fn apply_to_join(
        &self,
        pending: &mut PendingJoin,
        data: &Path,
    ) -> anyhow::Result<()> {
        if let Some(dir) = self.tails_dir() {
            self.create_dir(data)?;
            pending.set_tails(dir)?;
        }
        if let Some(OrOff(Some(at))) = self.maintenance_at {
            pending.set_maintenance(at);
        }
        Ok(())
    }

    /// Returns the plan of the running agent with the data directory `data`. With `apply` it was carried out.
    pub async fn ask_agent(&self, data: &Path, apply: bool) -> anyhow::Result<String> {
        self.check()?;
        let tails = self
            .tails
            .clone()
            .map(|OrOff(dir)| AgentChange::SetTails { dir });
        let time = self
            .maintenance_at
            .clone()
            .map(|OrOff(at)| AgentChange::SetMaintenance { at });
        let mut plans = Vec::new();
        for change in tails.iter().chain(&time) {
            plans.push(control::ask(data, change.clone(), false).await?);
        }
        if apply {
            self.create_dir(data)?;
            for change in tails.into_iter().chain(time) {
                control::ask(data, change, true).await?;
            }
        }
        Ok(plans.join("\n"))
    }
}
