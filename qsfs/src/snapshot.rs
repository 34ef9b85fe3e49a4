//! `qsfs snapshot`: make, list, search, compare, hold, restore and remove snapshots.

mod find;
mod remove;

use crate::output::{TextTable, print, print_json};
use crate::units;
use crate::volume_access::VolumeAccess;
use anyhow::{Context as _, bail};
use clap::Subcommand;
use qsfs_admin::internal::ClusterChoice;
use qsfs_admin::internal::ParseError;
use qsfs_fs::filesystem::FsError;
use qsfs_fs::filesystem::snapshots::{BY_DATE_NAME, SNAPSHOTS_NAME};
use qsfs_volume::control::{
    ChangeKind, ChangedPath, ControlError, KeepRule, SnapshotAction, SnapshotSummary, Snapshots,
    SpaceReport, requests,
};
use qsfs_volume::session::{Session, snapshot_error};
use std::path::Path;

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Keep the present state of a volume under a name
    Create {
        #[command(flatten)]
        volume: VolumeAccess,
        /// Name of the snapshot [default: the current time]
        name: Option<String>,
    },
    /// List the snapshots of a volume with their sizes. UNIQUE is what removing only that snapshot frees, and WITH
    /// OLDER what removing it and all older ones without a hold frees
    List {
        #[command(flatten)]
        volume: VolumeAccess,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Find a deleted file, or the earlier versions of a file, by a part of its name in all snapshots
    Find(find::FindArguments),
    /// List the paths that have changed between two snapshots, or since one: + added, - removed, M modified, R renamed
    Diff {
        #[command(flatten)]
        volume: VolumeAccess,
        /// Name of the first snapshot
        from: String,
        /// Name of the second snapshot [default: the present state]
        to: Option<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Return the whole volume to a snapshot. The present state is kept as another snapshot
    Restore {
        #[command(flatten)]
        volume: VolumeAccess,
        /// Name of the snapshot
        name: String,
        /// Carry out the plan; without this option it is only printed
        #[arg(long)]
        apply: bool,
    },
    /// Remove snapshots by their names, or as many of the oldest as it takes to free some space. A single name is
    /// removed at once, without a plan
    Rm(remove::RemoveArguments),
    /// Keep a snapshot from being removed, by the schedule or by anybody, until it is released
    Hold {
        #[command(flatten)]
        volume: VolumeAccess,
        /// Name of the snapshot
        name: String,
    },
    /// Release the hold on a snapshot
    Release {
        #[command(flatten)]
        volume: VolumeAccess,
        /// Name of the snapshot
        name: String,
    },
    /// Show or set the name of the hidden directory that shows the snapshots
    Directory {
        #[command(flatten)]
        volume: VolumeAccess,
        /// Use this name instead of .snapshots, if your own files need that name. It must begin with a dot. Repeat
        /// --show after such a change
        #[arg(long)]
        name: Option<String>,
        /// Also show the snapshots by their local dates, under this visible name, such as "Earlier versions". It is a
        /// symlink in the root of the volume, or in the directory that is given as VOLUME
        #[arg(long, value_name = "NAME", value_parser = parse_visible_name)]
        show: Option<String>,
    },
    /// Show or set which snapshots are made and kept automatically
    Schedule {
        #[command(flatten)]
        volume: VolumeAccess,
        /// Keep the newest snapshot of each of the last hours, days, weeks and months, such as 24h,7d,4w,12m; none
        /// switches the schedule off
        #[arg(long, value_name = "RULE", value_parser = parse_keep)]
        keep: Option<KeepRule>,
    },
}

/// Parses a rule such as `24h,7d,4w,12m`.
pub(crate) fn parse_keep(text: &str) -> Result<KeepRule, ParseError> {
    let text = text.trim().to_ascii_lowercase();
    let mut rule = KeepRule::default();
    if text == "none" {
        return Ok(rule);
    }
    for part in text.split(',').map(str::trim) {
        let bad = || {
            ParseError::new(format!(
                "{part:?} is not a number of hours, days, weeks or months: write 24h,7d,4w,12m or none"
            ))
        };
        let (number, unit) = part
            .split_at_checked(part.len().saturating_sub(1))
            .ok_or_else(bad)?;
        let number = number.trim().parse().map_err(|_| bad())?;
        let count = match unit {
            "h" => &mut rule.hours,
            "d" => &mut rule.days,
            "w" => &mut rule.weeks,
            "m" => &mut rule.months,
            _ => return Err(bad()),
        };
        *count = number;
    }
    Ok(rule)
}

fn parse_visible_name(text: &str) -> Result<String, ParseError> {
    match text.trim() {
        name if name.is_empty() || name.starts_with('.') || name.contains('/') => Err(
            ParseError::new("write a name without a slash that does not begin with a dot"),
        ),
        name => Ok(name.to_owned()),
    }
}

fn keep_text(rule: &KeepRule) -> String {
    let counts = [
        (rule.hours, 'h'),
        (rule.days, 'd'),
        (rule.weeks, 'w'),
        (rule.months, 'm'),
    ];
    let parts: Vec<String> = counts
        .iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, unit)| format!("{count}{unit}"))
        .collect();
    if parts.is_empty() {
        "none".to_owned()
    } else {
        parts.join(",")
    }
}

impl VolumeAccess {
    /// Like [`Self::session`], for a command on snapshots.
    async fn open<T>(
        &self,
        cluster: &ClusterChoice,
        read_only: bool,
        command: impl AsyncFnOnce(&Session) -> Result<T, FsError>,
    ) -> anyhow::Result<T> {
        let done = self.session(cluster, read_only, command).await?;
        done.map_err(|error| anyhow::Error::msg(snapshot_error(&error)))
    }

    async fn ask(
        &self,
        cluster: &ClusterChoice,
        action: SnapshotAction,
    ) -> anyhow::Result<Snapshots> {
        let is_listing = action == SnapshotAction::List;
        let Some(client) = self.mount(cluster).await? else {
            let command = async |session: &Session| {
                let _spinner = is_listing.then(measuring_spinner);
                session.snapshots(action).await
            };
            return self.open(cluster, is_listing, command).await;
        };
        let _spinner = is_listing.then(measuring_spinner);
        Ok(client.call(requests::Snapshots { action }).await?)
    }

    /// Changes a setting if there is an action, and returns the settings. That needs no sizes, which take long.
    async fn settings(
        &self,
        cluster: &ClusterChoice,
        action: Option<SnapshotAction>,
    ) -> anyhow::Result<Snapshots> {
        if let Some(action) = action {
            return self.ask(cluster, action).await;
        }
        let Some(client) = self.mount(cluster).await? else {
            let command = async |session: &Session| session.snapshot_settings().await;
            return self.open(cluster, true, command).await;
        };
        match client.call(requests::SnapshotSettings).await {
            Err(error) if is_from_older_mount(&error) => {
                self.ask(cluster, SnapshotAction::List).await
            }
            answer => Ok(answer?),
        }
    }

    async fn changes(
        &self,
        cluster: &ClusterChoice,
        from: String,
        to: Option<String>,
    ) -> anyhow::Result<Vec<ChangedPath>> {
        let Some(client) = self.mount(cluster).await? else {
            let command = async |session: &Session| session.changes(from, to).await;
            return self.open(cluster, true, command).await;
        };
        Ok(client.call(requests::Changes { from, to }).await?)
    }

    /// Accounts for the data of the volume.
    pub(crate) async fn space(&self, cluster: &ClusterChoice) -> anyhow::Result<SpaceReport> {
        let Some(client) = self.mount(cluster).await? else {
            let command = async |session: &Session| Ok(session.space_report().await);
            return Ok(self.open(cluster, true, command).await??);
        };
        Ok(client.call(requests::Space).await?)
    }

    /// Creates the symlink `visible` to the list by date in the hidden directory `hidden`, unless it exists.
    async fn link_dates(
        &self,
        cluster: &ClusterChoice,
        visible: &str,
        hidden: &str,
    ) -> anyhow::Result<()> {
        let name = self.name();
        let mount = crate::volume_access::mount_of(Path::new(&*name), cluster).await?;
        let mount = mount.with_context(|| format!("mount volume {name} on this machine first"))?;
        let dir = match self.directory() {
            Some(dir) => dir.to_owned(),
            None => mount.call(requests::Report).await?.mountpoint,
        };
        let link = dir.join(visible);
        let target = Path::new(hidden).join(BY_DATE_NAME);
        // A directory that is newer than every snapshot has no hidden entry yet.
        let is_too_new = dir.join(hidden).symlink_metadata().is_err();
        anyhow::ensure!(
            is_too_new || dir.join(&target).is_dir(),
            "{} has a file of its own that is called {hidden}; give the snapshots another name with --name",
            dir.display()
        );
        // The hidden directory may have been renamed since the link was made.
        if link
            .read_link()
            .is_ok_and(|former| former.ends_with(BY_DATE_NAME))
        {
            std::fs::remove_file(&link).with_context(|| format!("replacing {}", link.display()))?;
        }
        std::os::unix::fs::symlink(target, &link)
            .with_context(|| format!("creating {}", link.display()))?;
        let when = if is_too_new {
            ", from the next snapshot on"
        } else {
            ""
        };
        crate::output::notice(&format!(
            "{} shows the snapshots by date{when}",
            link.display()
        ));
        Ok(())
    }

    async fn restore(
        &self,
        cluster: &ClusterChoice,
        name: &str,
        apply: bool,
    ) -> anyhow::Result<()> {
        let volume = self.name();
        if self.mount(cluster).await?.is_some() {
            bail!(
                "volume {volume} is mounted here: unmount it first with `qsfs umount DIR`, so that no program uses \
                 it while its files change"
            );
        }
        if !apply {
            let find = async |session: &Session| session.filesystem.snapshot(name.as_bytes());
            self.open(cluster, true, find).await?;
            return print(&format!(
                "would return volume {volume} to snapshot {name} and keep its present state as another snapshot; run \
                 this again with --apply to carry it out\n"
            ));
        }
        let name = name.to_owned();
        let restore = async |session: &Session| session.restore_and_compare(name).await;
        let (before, is_suspended) = self.open(cluster, false, restore).await?;
        if is_suspended {
            crate::output::notice(&format!(
                "S3 gateways suspend the public access and the lifecycle rules that this restore has touched; check \
                 them with `qsfs s3 confirm {volume}`"
            ));
        }
        print(&format!(
            "restored; the state from before is snapshot {before}\n"
        ))
    }
}

/// Shows that the sizes of the snapshots are being measured, until the result is dropped.
fn measuring_spinner() -> indicatif::ProgressBar {
    let spinner = crate::progress::spinner("measuring the snapshots");
    let style = indicatif::ProgressStyle::with_template("{spinner} {msg}, for {elapsed} so far");
    spinner.with_style(style.expect("the template is right"))
}

pub(crate) async fn run(command: &SnapshotCommand, cluster: &ClusterChoice) -> anyhow::Result<()> {
    match command {
        SnapshotCommand::Create { volume, name } => {
            let name = name.clone();
            let made = volume.ask(cluster, SnapshotAction::Create { name }).await?;
            let names = made
                .snapshots
                .iter()
                .map(|snapshot| snapshot.name.clone() + "\n");
            print(&names.collect::<String>())
        }
        SnapshotCommand::List { volume, json } => {
            let listed = volume.ask(cluster, SnapshotAction::List).await?;
            if *json {
                return print_json("snapshots", &listed.snapshots);
            }
            list(&listed).print()
        }
        SnapshotCommand::Diff {
            volume,
            from,
            to,
            json,
        } => {
            let changes = volume.changes(cluster, from.clone(), to.clone()).await?;
            if *json {
                return print_json("changes", &changes);
            }
            print(&changes.iter().map(change_line).collect::<String>())
        }
        SnapshotCommand::Restore {
            volume,
            name,
            apply,
        } => volume.restore(cluster, name, *apply).await,
        SnapshotCommand::Find(arguments) => find::run(arguments, cluster).await,
        SnapshotCommand::Rm(arguments) => remove::run(arguments, cluster).await,
        SnapshotCommand::Hold { volume, name } | SnapshotCommand::Release { volume, name } => {
            let held = matches!(command, SnapshotCommand::Hold { .. });
            let name = name.clone();
            volume
                .ask(cluster, SnapshotAction::Hold { name, held })
                .await?;
            Ok(())
        }
        SnapshotCommand::Directory { volume, name, show } => {
            let rename = |name| SnapshotAction::NameDirectory { name };
            let action = name.clone().map(rename);
            let name = volume.settings(cluster, action).await?.directory;
            let name = name.unwrap_or_else(|| String::from_utf8_lossy(SNAPSHOTS_NAME).into_owned());
            if let Some(visible) = show {
                return volume.link_dates(cluster, visible, &name).await;
            }
            print(&format!("{name}\n"))
        }
        SnapshotCommand::Schedule { volume, keep } => {
            let action = keep.map(|rule| SnapshotAction::Keep { rule });
            let listed = volume.settings(cluster, action).await?;
            print(&format!("keep {}\n", keep_text(&listed.keep)))
        }
    }
}

/// Whether the mount has refused a request because its version does not know it.
fn is_from_older_mount(error: &ControlError) -> bool {
    matches!(error, ControlError::Refused { code, .. } if code == "INVALID")
}

/// Explains the error of a request that not every version knows. `instead` says what works with an older mount.
fn explain_older_mount(error: ControlError, instead: &str) -> anyhow::Error {
    match is_from_older_mount(&error) {
        true => anyhow::anyhow!(
            "the mount runs an older version of qsfs; upgrade it with `qsfs mount --replace`, or {instead}"
        ),
        false => error.into(),
    }
}

const fn made_by(snapshot: &SnapshotSummary) -> &'static str {
    match snapshot.scheduled {
        true => "schedule",
        false => "user",
    }
}

fn size_text(bytes: Option<u64>) -> String {
    bytes.map_or_else(|| "-".to_owned(), units::bytes)
}

fn change_line(changed: &ChangedPath) -> String {
    let path = changed.path.display();
    match changed.change {
        ChangeKind::Added => format!("+ {path}\n"),
        ChangeKind::Removed => format!("- {path}\n"),
        ChangeKind::Modified => format!("M {path}\n"),
        ChangeKind::Renamed => format!("R {} -> {path}\n", changed.renamed_from.display()),
    }
}

fn list(listed: &Snapshots) -> TextTable {
    let mut table = TextTable::new(&[
        "SNAPSHOT",
        "CREATED",
        "FILES",
        "MADE BY",
        "SIZE",
        "UNIQUE",
        "WITH OLDER",
        "HELD",
    ]);
    for snapshot in &listed.snapshots {
        table.row(vec![
            snapshot.name.clone(),
            units::date(snapshot.created_ms),
            snapshot.inodes.to_string(),
            made_by(snapshot).to_owned(),
            size_text(snapshot.bytes),
            size_text(snapshot.unique_bytes),
            size_text(snapshot.with_older_bytes),
            if snapshot.held { "yes" } else { "no" }.to_owned(),
        ]);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_are_parsed_as_people_type_them() {
        let rule = KeepRule {
            hours: 24,
            days: 7,
            weeks: 0,
            months: 12,
        };
        for text in ["24h,7d,12m", " 24H, 7d ,12 m "] {
            assert_eq!(parse_keep(text), Ok(rule), "{text}");
        }
        assert_eq!(keep_text(&rule), "24h,7d,12m");
        assert_eq!(
            parse_keep("none").map(|rule| keep_text(&rule)),
            Ok("none".to_owned())
        );
        for bad in ["", "24", "7x", "h", "-1h", "24h,,7d", "99999h", "é"] {
            assert!(parse_keep(bad).is_err(), "{bad:?}");
        }
    }
}
