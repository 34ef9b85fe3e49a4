//! The options for notifications, and the file `notify.toml` in which a node keeps them.

use crate::destination::Destination;
use anyhow::{Context as _, anyhow, bail, ensure};
use clap::Args;
use qsfs_admin::internal::parse_duration;
use qsfs_disk::spare;
use qsfs_proto::clock::millis;
use qsfs_proto::identity::write_private;
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::fmt;
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

const FILE: &str = "notify.toml";
const URL_VARIABLE: &str = "QSFS_NOTIFY";
const COMMAND_VARIABLE: &str = "QSFS_NOTIFY_COMMAND";
const AFTER_VARIABLE: &str = "QSFS_NOTIFY_AFTER";

/// Long enough for a restart, an election or the first reports to a new leader.
const DEFAULT_AFTER: Duration = Duration::from_secs(60);

/// Where a metadata node sends notifications.
#[derive(Clone, Args)]
pub struct NotifyArguments {
    /// Webhook to which findings are sent from now on, or off. Other users can see a command line: prefer the variable
    /// or --notify-file
    // This is checked later, because clap would repeat the secret in its error.
    #[arg(long, env = URL_VARIABLE, hide_env_values = true, value_name = "URL")]
    notify: Option<String>,
    /// File that contains the URL of the webhook
    #[arg(long, value_name = "FILE")]
    notify_file: Option<PathBuf>,
    /// Program that gets each notification as JSON on its standard input, instead of a webhook
    #[arg(long, env = COMMAND_VARIABLE, value_name = "PROGRAM")]
    notify_command: Option<OsString>,
    /// Time for which a finding must last, or be gone, before that is sent [default: 1m]
    #[arg(long, env = AFTER_VARIABLE, value_parser = parse_duration, value_name = "DURATION")]
    notify_after: Option<Duration>,
}

impl fmt::Debug for NotifyArguments {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NotifyArguments").finish_non_exhaustive()
    }
}

/// The contents of `notify.toml`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NotifySettings {
    url: Option<String>,
    command: Option<PathBuf>,
    after_ms: Option<u64>,
}

/// The options that were given, after their check.
#[derive(Clone, Default)]
pub struct NotifyChange {
    given: NotifySettings,
    /// Whether the destination is replaced or removed.
    sets_destination: bool,
}

impl fmt::Debug for NotifyChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NotifyChange").finish_non_exhaustive()
    }
}

impl NotifyArguments {
    /// The environment variables that stand for these options.
    pub const VARIABLES: [&str; 3] = [URL_VARIABLE, COMMAND_VARIABLE, AFTER_VARIABLE];

    /// Checks the options. Empty ones count as not given.
    pub fn check(&self) -> anyhow::Result<NotifyChange> {
        let url = match &self.notify_file {
            Some(file) => {
                let bytes =
                    std::fs::read(file).with_context(|| format!("reading {}", file.display()))?;
                let text = qsfs_proto::text::decode(&bytes).trim().to_owned();
                ensure!(
                    !text.is_empty(),
                    "{} is empty; it should contain the URL of a webhook",
                    file.display()
                );
                Some(text)
            }
            None => self
                .notify
                .as_deref()
                .map(str::trim)
                .filter(|url| !url.is_empty())
                .map(str::to_owned),
        };
        let command = self
            .notify_command
            .as_ref()
            .filter(|program| !program.is_empty());
        let sets_destination = url.is_some() || command.is_some();
        let given = NotifySettings {
            url: url.filter(|url| !url.eq_ignore_ascii_case("off")),
            command: command
                .filter(|program| *program != "off")
                .map(|name| find_program(name.as_ref()))
                .transpose()?,
            after_ms: self.notify_after.map(millis),
        };
        given.destination()?;
        Ok(NotifyChange {
            given,
            sets_destination,
        })
    }
}

/// Returns the absolute path of a program, because a service has another directory and another `PATH`.
fn find_program(name: &Path) -> anyhow::Result<PathBuf> {
    let search = std::env::var_os("PATH").filter(|_| name.parent() == Some(Path::new("")));
    let in_path = search
        .iter()
        .flat_map(std::env::split_paths)
        .map(|dir| dir.join(name));
    let is_program = |path: &PathBuf| {
        path.metadata()
            .is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
    };
    // The name is not repeated, because a command line that was given by mistake may contain a secret.
    let found = in_path.chain([name.to_owned()]).find(is_program).context(
        "--notify-command names no executable file; it takes one program without arguments, so put a command line \
         into a script",
    )?;
    Ok(std::path::absolute(found)?)
}

impl NotifyChange {
    /// Whether no option was given.
    pub fn is_empty(&self) -> bool {
        !self.sets_destination && self.given.after_ms.is_none()
    }

    /// Saves the options in the data directory of a node.
    pub fn save(&self, data: &Path) -> anyhow::Result<()> {
        if self.is_empty() {
            return Ok(());
        }
        let old = match NotifySettings::load(data) {
            Err(_) if self.sets_destination => NotifySettings::default(),
            old => old?,
        };
        let new = NotifySettings {
            after_ms: self.given.after_ms.or(old.after_ms),
            ..if self.sets_destination {
                &self.given
            } else {
                &old
            }
            .clone()
        };
        // The service gives its options at every start, also when the disk is full.
        if NotifySettings::load(data).is_ok_and(|old| old == new) {
            return Ok(());
        }
        let file = data.join(FILE);
        write_private(&file, toml::to_string(&new)?.as_bytes())
            .with_context(|| format!("writing {}", file.display()))?;
        spare::update(&file);
        Ok(())
    }

    /// Returns the options as environment variables for another process, which keeps them out of process lists.
    pub fn environment(&self) -> Vec<(&'static str, OsString)> {
        let given = &self.given;
        let off = (self.sets_destination && given.command.is_none()).then(|| "off".to_owned());
        let values = [
            given.url.clone().or(off).map(OsString::from),
            given.command.clone().map(OsString::from),
            given.after_ms.map(|ms| format!("{ms}ms").into()),
        ];
        let named = NotifyArguments::VARIABLES.into_iter().zip(values);
        named
            .filter_map(|(name, value)| Some((name, value?)))
            .collect()
    }

    /// Returns settings with the given destination, if one was given.
    pub(crate) fn destination_only(self) -> Option<NotifySettings> {
        self.sets_destination.then_some(self.given)
    }
}

impl NotifySettings {
    pub(crate) fn load(data: &Path) -> anyhow::Result<Self> {
        let file = data.join(FILE);
        let is_usable = |text: &str| toml::from_str::<Self>(text).is_ok();
        let text = match spare::read_to_string(&file, is_usable) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Self::default()),
            read => read.with_context(|| format!("reading {}", file.display()))?,
        };
        // The error of the parser would quote the URL.
        let settings: Self = toml::from_str(&text).map_err(|_| {
            anyhow!(
                "{} is damaged; give --notify or --notify-command again",
                file.display()
            )
        })?;
        // Otherwise the user of the service could make root run any program.
        let owner = file.metadata()?.uid();
        if settings.command.is_some() && owner != 0 && owner != nix::unistd::geteuid().as_raw() {
            bail!(
                "{} belongs to the user with the id {owner}, and only that user runs the program that it names; run \
                 this command as that user",
                file.display()
            );
        }
        Ok(settings)
    }

    pub(crate) fn destination(&self) -> anyhow::Result<Option<Destination>> {
        Ok(match (&self.url, &self.command) {
            (None, None) => None,
            (Some(url), None) => Some(Destination::Webhook(url.parse()?)),
            (None, Some(program)) => Some(Destination::Command(program.clone())),
            (Some(_), Some(_)) => {
                bail!("a node notifies a webhook or a command: give only one of them")
            }
        })
    }

    pub(crate) fn after(&self) -> Duration {
        self.after_ms.map_or(DEFAULT_AFTER, Duration::from_millis)
    }
}
