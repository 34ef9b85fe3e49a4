//! The options for notifications, and the file `notify.toml` in which a node keeps them.

use crate::destination::Destination;
use crate::webhook::Webhook;
use anyhow::{Context as _, anyhow, bail};
use clap::Args;
use qsfs_admin::CommandError;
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
const EVERY_VARIABLE: &str = "QSFS_NOTIFY_EVERY";

/// Long enough for a restart, an election or the first reports to a new leader.
const DEFAULT_AFTER: Duration = Duration::from_secs(60);

/// Where a metadata node sends notifications.
#[derive(Clone, Default, Args)]
pub struct NotifyArguments {
    /// Webhook to which findings are sent from now on, or off. Other users can see a command line: prefer the variable
    /// or --notify-file
    // All values are checked later: clap would repeat the secret in its error, and would stop the node for a slip.
    #[arg(long, env = URL_VARIABLE, hide_env_values = true, value_name = "URL")]
    notify: Option<String>,
    /// File that contains the URL of the webhook
    #[arg(long, value_name = "FILE")]
    notify_file: Option<PathBuf>,
    /// Program that gets each notification as JSON on its standard input, instead of a webhook
    #[arg(long, env = COMMAND_VARIABLE, value_name = "PROGRAM")]
    notify_command: Option<OsString>,
    /// Time for which a finding must last, or be gone, before that is sent [default: 1m]
    #[arg(long, env = AFTER_VARIABLE, value_name = "DURATION")]
    notify_after: Option<String>,
    /// Interval of a regular message that says whether the files are safe, such as 7d [default: off]
    #[arg(long, env = EVERY_VARIABLE, value_name = "DURATION|off")]
    notify_every: Option<String>,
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
    /// The interval of the regular message. 0 turns it off.
    every_ms: Option<u64>,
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
    pub const VARIABLES: [&str; 4] = [
        URL_VARIABLE,
        COMMAND_VARIABLE,
        AFTER_VARIABLE,
        EVERY_VARIABLE,
    ];

    /// Returns the options that a process would get from these variables.
    pub(crate) fn of_variables(variable: &dyn Fn(&str) -> Option<String>) -> Self {
        Self {
            notify: variable(URL_VARIABLE),
            notify_file: None,
            notify_command: variable(COMMAND_VARIABLE).map(OsString::from),
            notify_after: variable(AFTER_VARIABLE),
            notify_every: variable(EVERY_VARIABLE),
        }
    }

    /// Checks the options. Empty ones count as not given.
    pub fn check(&self) -> anyhow::Result<NotifyChange> {
        match self.check_each() {
            (change, None) => Ok(change),
            (_, Some(error)) => Err(error),
        }
    }

    /// Returns the options that are right, and what is wrong with the first of the others.
    pub(crate) fn check_each(&self) -> (NotifyChange, Option<anyhow::Error>) {
        let (mut change, wrong_destination) = match self.check_destination() {
            Ok(change) => (change, None),
            Err(error) => (NotifyChange::default(), Some(error)),
        };
        let after = given(self.notify_after.as_deref())
            .map(|text| duration_ms(text, "--notify-after", AFTER_VARIABLE))
            .transpose();
        let every = given(self.notify_every.as_deref())
            .map(|text| match is_off(text) {
                true => Ok(0),
                false => duration_ms(text, "--notify-every", EVERY_VARIABLE),
            })
            .transpose();
        change.given.after_ms = after.as_ref().ok().copied().flatten();
        change.given.every_ms = every.as_ref().ok().copied().flatten();
        (change, wrong_destination.or(after.err()).or(every.err()))
    }

    fn check_destination(&self) -> anyhow::Result<NotifyChange> {
        let url = match &self.notify_file {
            Some(file) => {
                let bytes =
                    std::fs::read(file).with_context(|| format!("reading {}", file.display()))?;
                let text = qsfs_proto::text::decode(&bytes);
                let url = given(Some(&text)).with_context(|| {
                    format!(
                        "{} is empty; it should contain the URL of a webhook",
                        file.display()
                    )
                })?;
                Some(url.to_owned())
            }
            None => given(self.notify.as_deref()).map(str::to_owned),
        };
        let command = self.notify_command.as_deref().and_then(|name| {
            // The name of a program may have a `#`.
            match name
                .to_str()
                .filter(|_| find_program(name.as_ref()).is_err())
            {
                Some(text) => given(Some(text)).map(Path::new),
                None => Some(Path::new(name)),
            }
        });
        let sets_destination = url.is_some() || command.is_some();
        let given = NotifySettings {
            url: url
                .filter(|url| !is_off(url))
                .map(|url| check_webhook(&url))
                .transpose()?,
            command: command
                .filter(|program| *program != Path::new("off"))
                .map(find_program)
                .transpose()?,
            ..NotifySettings::default()
        };
        given.destination()?;
        Ok(NotifyChange {
            given,
            sets_destination,
        })
    }
}

/// Returns a value without a comment behind it, which systemd passes on as a part of the value. A URL loses nothing,
/// because the part after its `#` is never sent.
fn given(value: Option<&str>) -> Option<&str> {
    let value = value?.split('#').next()?.trim();
    (!value.is_empty()).then_some(value)
}

fn is_off(value: &str) -> bool {
    value.eq_ignore_ascii_case("off")
}

/// The error does not repeat the text, which may be a URL in the wrong place.
fn duration_ms(text: &str, option: &str, variable: &str) -> anyhow::Result<u64> {
    parse_duration(text).map(millis).map_err(|_| {
        let text =
            format!("{option} ({variable}) is not a duration: write 90, 15 min, 1h30m or 7d");
        CommandError::new(qsfs_proto::ErrorKind::Usage, text).into()
    })
}

/// Checks the URL of a webhook as an owner has typed it, and returns it in the form to save. `off` stays `off`.
///
/// `HOST/PATH` with a domain name means HTTPS, as in `ntfy.sh/TOPIC`. With an address or a port, the scheme is not
/// guessed, because such a server often speaks plain HTTP.
pub fn check_webhook(text: &str) -> anyhow::Result<String> {
    let text = given(Some(text)).unwrap_or_default();
    if is_off(text) {
        return Ok("off".to_owned());
    }
    let is_domain = |host: &str| {
        let is_label = |label: &str| {
            !label.is_empty()
                && label
                    .chars()
                    .all(|char| char.is_ascii_alphanumeric() || char == '-')
        };
        host.contains('.') && host.split('.').all(is_label) && host.ends_with(char::is_alphabetic)
    };
    let url = match text.split_once('/') {
        Some((host, _)) if is_domain(host) => format!("https://{text}"),
        _ => text.to_owned(),
    };
    url.parse::<Webhook>()?;
    Ok(url)
}

/// Makes a webhook the destination of a node from its next start on. `every` is the interval of the regular message,
/// or `None` for no such message. The URL `off` removes the destination. The other settings stay.
pub fn save_webhook(
    metad_data_dir: &Path,
    url: &str,
    every: Option<Duration>,
) -> anyhow::Result<()> {
    let change = NotifyChange {
        given: NotifySettings {
            url: Some(check_webhook(url)?).filter(|url| !is_off(url)),
            every_ms: Some(every.map_or(0, millis)),
            ..NotifySettings::default()
        },
        sets_destination: true,
    };
    change.save(metad_data_dir)
}

/// Returns the URL of the webhook of a node, which is a secret, and the interval of its regular message.
pub fn saved_webhook(metad_data_dir: &Path) -> Option<(String, Option<Duration>)> {
    let settings = NotifySettings::read(metad_data_dir).ok()?;
    let every = settings.every();
    Some((settings.url?, every))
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
        !self.sets_destination && self.given.after_ms.is_none() && self.given.every_ms.is_none()
    }

    /// Whether a webhook or a command was given, or `off`.
    pub const fn sets_destination(&self) -> bool {
        self.sets_destination
    }

    fn applied_to(&self, old: &NotifySettings) -> NotifySettings {
        let with_destination = if self.sets_destination {
            &self.given
        } else {
            old
        };
        NotifySettings {
            after_ms: self.given.after_ms.or(old.after_ms),
            every_ms: self.given.every_ms.or(old.every_ms),
            ..with_destination.clone()
        }
    }

    /// Whether a node has saved other values than these options.
    pub(crate) fn would_change(&self, data: &Path) -> bool {
        NotifySettings::read(data).is_ok_and(|old| self.applied_to(&old) != old)
    }

    /// Saves the options in the data directory of a node.
    pub fn save(&self, data: &Path) -> anyhow::Result<()> {
        if self.is_empty() {
            return Ok(());
        }
        let old = match self.sets_destination {
            true => NotifySettings::read(data).unwrap_or_default(),
            false => NotifySettings::load(data)?,
        };
        let new = self.applied_to(&old);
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
            given.every_ms.map(|ms| format!("{ms}ms").into()),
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
    /// Reads the settings without checking who may run their command.
    fn read(data: &Path) -> anyhow::Result<Self> {
        let file = data.join(FILE);
        let is_usable = |text: &str| toml::from_str::<Self>(text).is_ok();
        let text = match spare::read_to_string(&file, is_usable) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Self::default()),
            read => read.with_context(|| format!("reading {}", file.display()))?,
        };
        // The error of the parser would quote the URL.
        toml::from_str(&text).map_err(|_| {
            anyhow!(
                "{} is damaged; give --notify or --notify-command again",
                file.display()
            )
        })
    }

    pub(crate) fn load(data: &Path) -> anyhow::Result<Self> {
        let settings = Self::read(data)?;
        if settings.command.is_none() {
            return Ok(settings);
        }
        // Otherwise the user of the service could make root run any program.
        let file = data.join(FILE);
        let owner = file.metadata()?.uid();
        if owner != 0 && owner != nix::unistd::geteuid().as_raw() {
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

    pub(crate) fn every(&self) -> Option<Duration> {
        self.every_ms
            .filter(|ms| *ms > 0)
            .map(Duration::from_millis)
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    const WEEK: Duration = Duration::from_secs(7 * 24 * 3_600);

    fn arguments(url: &str, command: &str, after: &str, every: &str) -> NotifyArguments {
        NotifyArguments {
            notify: Some(url.into()),
            notify_file: None,
            notify_command: Some(command.into()),
            notify_after: Some(after.into()),
            notify_every: Some(every.into()),
        }
    }

    #[test]
    fn a_webhook_is_read_as_owners_type_it() {
        for typed in [
            "ntfy.sh/a",
            " https://ntfy.sh/a # phone",
            "https://ntfy.sh/a# phone",
        ] {
            assert_eq!(check_webhook(typed).unwrap(), "https://ntfy.sh/a");
        }
        for typed in [
            "",
            "URL",
            "my.secret",
            "10.0.0.1/secret",
            "a.lan:80/secret",
            "https//a.sh/secret",
            "./secret",
        ] {
            let error = check_webhook(typed).unwrap_err();
            assert!(!format!("{error:#}").contains("secret"), "{error:#}");
        }
    }

    #[test]
    fn a_comment_is_no_part_of_a_value() {
        let change = arguments("off # phone", "/bin/sh # mail", "2m # long", "7d# week")
            .check()
            .unwrap();
        assert_eq!(change.given.url, None);
        assert_eq!(change.given.command, Some("/bin/sh".into()));
        assert_eq!(change.given.after_ms, Some(120_000));
        assert_eq!(change.given.every(), Some(WEEK));
    }

    #[test]
    fn a_slip_in_one_option_leaves_the_others() {
        let (change, error) = arguments("ntfy.sh/a", "", "", "weekly").check_each();
        assert!(error.unwrap().to_string().contains(EVERY_VARIABLE));
        assert_eq!(change.given.url.unwrap(), "https://ntfy.sh/a");
    }

    #[test]
    fn each_setting_stays_until_it_is_given_again() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path();
        let give = |url, after, every| {
            arguments(url, "", after, every)
                .check()
                .unwrap()
                .save(data)
                .unwrap()
        };
        give("", "5s", "");
        assert_eq!(saved_webhook(data), None);
        save_webhook(data, "ntfy.sh/a", Some(WEEK)).unwrap();
        give("ntfy.sh/b", "", "");
        assert_eq!(
            saved_webhook(data),
            Some(("https://ntfy.sh/b".into(), Some(WEEK)))
        );
        give("", "", "off");
        assert_eq!(
            saved_webhook(data),
            Some(("https://ntfy.sh/b".into(), None))
        );
        assert_eq!(NotifySettings::load(data).unwrap().after_ms, Some(5_000));
    }
}
