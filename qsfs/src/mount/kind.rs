//! Turns the flags and the `-o` list of `qsfs mount` into one kind of mount, and refuses those that contradict each
//! other. The rest of the command reads only the result.

use super::MountArguments;
use super::options::ParsedOptions;
use qsfs_admin::internal::ParseError;
use qsfs_shared::SharedOptions;
use qsfs_volume::control::LimitsChange;
use qsfs_zstor::id::LocationName;

/// What a mount does with its volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum MountKind {
    /// It is mounted already, and gets other flags or limits.
    Remount,
    /// It reads disks or a mirror, without a cluster.
    FromDisks,
    /// It shows a snapshot or a retained state.
    Past,
    /// It follows the writer.
    Follower,
    /// It follows the writer, and takes over when there is none.
    Standby,
    /// It writes while this location is the main home.
    Home(LocationName),
    /// It is the only writer.
    Writer,
    /// It writes together with other mounts.
    Shared(Option<LocationName>),
}

/// Options that cannot be used together.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum OptionConflict {
    #[error("a mount with --from is read-only, so it cannot be combined with {0}")]
    WritesDisks(&'static str),
    #[error(
        "--replace does not work for a snapshot or a retained state, nor with -o remount; unmount and mount again"
    )]
    NotReplaceable,
    #[error("{0} is an option of shared mounts; add --shared")]
    NotShared(&'static str),
    #[error(
        "a shared mount is writable; leave out --shared for -o ro, a snapshot or a retained state"
    )]
    SharedReadOnly,
    #[error(
        "shared mounts take over from each other by themselves; for --takeover or --discard-tail, mount once without \
         --shared"
    )]
    SharedTakeover,
    #[error("a shared mount needs the tail, so it cannot be combined with --tail-rate off")]
    SharedWithoutTail,
    #[error("{0} needs the cluster, so it cannot be combined with -o allow_offline")]
    NeedsCluster(&'static str),
    #[error(
        "--home lets the cluster decide whether the mount writes, so it cannot be combined with -o ro, -o \
         allow_offline or a snapshot"
    )]
    HomeDecides,
    #[error(
        "a standby becomes writable, so it cannot be combined with -o ro, a snapshot or a retained state"
    )]
    StandbyReadOnly,
    #[error(
        "-o {0} needs the only writer of a volume, so it cannot be combined with -o ro, a snapshot, --standby, \
         --shared or -o allow_offline"
    )]
    KernelCache(String),
    #[error(
        "with -o noopen, the mount does not learn that a file is read, so it cannot set access times; leave out \
         relatime and strictatime"
    )]
    NoAccessTimes,
    #[error(
        "-o retained needs a time or the number of a state, as in {0}@2026-12-20T14:00 or {0}@12"
    )]
    NoState(String),
    #[error(transparent)]
    Invalid(#[from] ParseError),
}

/// A command line of `qsfs mount` whose options fit together.
#[derive(Debug, Clone)]
pub(super) struct MountRequest {
    /// Paths and names in it are completed before the mount starts.
    pub(super) arguments: MountArguments,
    pub(super) kind: MountKind,
    /// The `-o` list, together with the flags that mean the same.
    pub(super) options: ParsedOptions,
    pub(super) limits: LimitsChange,
}

impl MountRequest {
    pub(super) fn new(arguments: MountArguments) -> Result<Self, OptionConflict> {
        let flags = ParsedOptions {
            shared: arguments.shared,
            leader_async: arguments.leader_async,
            write_behind: arguments.write_behind,
            never_lead: arguments.never_lead,
            ..ParsedOptions::default()
        };
        let options = flags.with(&arguments.options);
        let kind = choose_kind(&arguments, &options)?;
        check_options(&arguments, &options, &kind)?;
        let limits = arguments.limits.with_mount_options(&arguments.options)?;
        Ok(Self {
            arguments,
            kind,
            options,
            limits,
        })
    }

    /// The location whose role as the main home decides whether the mount writes.
    pub(super) const fn home(&self) -> Option<&LocationName> {
        match &self.kind {
            MountKind::Home(home) | MountKind::Shared(Some(home)) => Some(home),
            _ => None,
        }
    }

    pub(super) const fn is_read_only(&self) -> bool {
        matches!(
            self.kind,
            MountKind::FromDisks | MountKind::Past | MountKind::Follower
        )
    }

    /// Returns the options of a shared mount, or `None` if the mount is not shared.
    pub(super) fn sharing(&self) -> Option<SharedOptions> {
        let mut shared = SharedOptions::default();
        shared.leader_async = self.options.leader_async;
        shared.write_behind = self.options.write_behind;
        shared.never_leads = self.options.never_lead;
        matches!(self.kind, MountKind::Shared(_)).then_some(shared)
    }
}

/// Returns the name of the first option that is set.
fn first_set(options: &[(bool, &'static str)]) -> Option<&'static str> {
    options
        .iter()
        .find_map(|(is_set, name)| is_set.then_some(*name))
}

fn choose_kind(
    arguments: &MountArguments,
    options: &ParsedOptions,
) -> Result<MountKind, OptionConflict> {
    let is_past = arguments.source.snapshot.is_some();
    if !arguments.from.is_empty() {
        return match writing_option(arguments, options) {
            Some(name) => Err(OptionConflict::WritesDisks(name)),
            None => Ok(MountKind::FromDisks),
        };
    }
    if arguments.replace && (options.remount || is_past) {
        return Err(OptionConflict::NotReplaceable);
    }
    if options.remount {
        return Ok(MountKind::Remount);
    }
    let is_read_only = is_past || options.read_only == Some(true);
    match (&arguments.home, is_read_only) {
        (_, true) if options.shared => Err(OptionConflict::SharedReadOnly),
        (home, false) if options.shared => Ok(MountKind::Shared(home.clone())),
        (Some(_), true) => Err(OptionConflict::HomeDecides),
        (Some(home), false) => Ok(MountKind::Home(home.clone())),
        (None, true) if arguments.tail.standby => Err(OptionConflict::StandbyReadOnly),
        (None, true) if is_past => Ok(MountKind::Past),
        (None, true) => Ok(MountKind::Follower),
        (None, false) if arguments.tail.standby => Ok(MountKind::Standby),
        (None, false) => Ok(MountKind::Writer),
    }
}

/// Returns an option that makes a mount write, or that needs a running mount.
fn writing_option(arguments: &MountArguments, options: &ParsedOptions) -> Option<&'static str> {
    first_set(&[
        (options.read_only == Some(false), "-o rw"),
        (options.remount, "-o remount"),
        (options.shared, "--shared"),
        (arguments.leader_async, "--leader-async"),
        (arguments.write_behind, "--write-behind"),
        (arguments.never_lead, "--never-lead"),
        (arguments.home.is_some(), "--home"),
        (arguments.takeover, "--takeover"),
        (arguments.replace, "--replace"),
        (arguments.tail.standby, "--standby"),
        (arguments.tail.discard_tail, "--discard-tail"),
    ])
}

/// Refuses the options that a mount of this kind cannot have.
fn check_options(
    arguments: &MountArguments,
    options: &ParsedOptions,
    kind: &MountKind,
) -> Result<(), OptionConflict> {
    match kind {
        // A remount repeats the options of the running mount.
        MountKind::Remount => return Ok(()),
        MountKind::FromDisks => return check_kernel_cache(options, false),
        MountKind::Shared(_) if arguments.takeover || arguments.tail.discard_tail => {
            return Err(OptionConflict::SharedTakeover);
        }
        MountKind::Shared(_) if arguments.tail.options().off => {
            return Err(OptionConflict::SharedWithoutTail);
        }
        MountKind::Home(_) if options.allow_offline => return Err(OptionConflict::HomeDecides),
        _ => {}
    }
    let only_for_shared = first_set(&[
        (options.leader_async, "--leader-async"),
        (options.write_behind, "--write-behind"),
        (options.never_lead, "--never-lead"),
    ]);
    if let Some(name) = only_for_shared.filter(|_| !options.shared) {
        return Err(OptionConflict::NotShared(name));
    }
    if options.retained && arguments.source.state_name().is_none() {
        return Err(OptionConflict::NoState(arguments.source.volume.to_string()));
    }
    let needs_cluster = first_set(&[
        (options.shared, "a shared mount"),
        (options.retained, "a retained state"),
        (arguments.takeover, "a takeover"),
    ]);
    if let Some(what) = needs_cluster.filter(|_| options.allow_offline) {
        return Err(OptionConflict::NeedsCluster(what));
    }
    let is_only_writer =
        matches!(kind, MountKind::Writer | MountKind::Home(_)) && !options.allow_offline;
    check_kernel_cache(options, is_only_writer)?;
    Ok(super::options::check_owner(&arguments.options)?)
}

fn check_kernel_cache(options: &ParsedOptions, is_only_writer: bool) -> Result<(), OptionConflict> {
    let cache_options = options.more_flags.cache_options();
    if !cache_options.is_empty() && !is_only_writer {
        return Err(OptionConflict::KernelCache(cache_options.to_string()));
    }
    match options.more_flags.noopen && options.flags.relatime {
        true => Err(OptionConflict::NoAccessTimes),
        false => Ok(()),
    }
}

#[cfg(test)]
pub(super) mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::cli::{Cli, QsfsCommand};
    use MountKind::{Follower, FromDisks, Home, Past, Remount, Shared, Standby, Writer};
    use clap::Parser as _;

    /// Parses `qsfs mount` with a volume, the directory `/mnt` and options.
    pub(in crate::mount) fn request(line: &str) -> Result<MountRequest, OptionConflict> {
        let words = ["qsfs", "mount"]
            .into_iter()
            .chain(line.split(' '))
            .chain(["/mnt"]);
        let QsfsCommand::Mount(arguments) = Cli::try_parse_from(words).unwrap().command else {
            panic!("{line}");
        };
        MountRequest::new(*arguments)
    }

    #[test]
    fn flags_and_listed_options_give_one_kind() {
        let home = || "a".parse().unwrap();
        for (line, kind) in [
            ("v", Writer),
            ("v -o ro,rw,writeback --takeover", Writer),
            ("v -o ro,allow_offline", Follower),
            ("v --standby -o allow_offline", Standby),
            ("v --home a", Home(home())),
            ("v -o shared --write-behind", Shared(None)),
            ("v --shared --home a -o never_lead", Shared(Some(home()))),
            ("v@monday -o rw", Past),
            ("v@12 -o retained", Past),
            ("v@monday --from /disk --kit k -o ro", FromDisks),
            ("v -o remount,ro,shared,user_id=4242", Remount),
        ] {
            assert_eq!(
                request(line).map(|request| request.kind),
                Ok(kind),
                "{line}"
            );
        }
    }

    #[test]
    fn options_that_contradict_each_other_are_refused() {
        for (line, conflict) in [
            (
                "v --from /disk --kit k --standby",
                OptionConflict::WritesDisks("--standby"),
            ),
            (
                "v --from /disk --kit k -o rw",
                OptionConflict::WritesDisks("-o rw"),
            ),
            (
                "v --from /disk --kit k -o noopen",
                OptionConflict::KernelCache("noopen".into()),
            ),
            ("v@monday --replace", OptionConflict::NotReplaceable),
            (
                "v -o write_behind",
                OptionConflict::NotShared("--write-behind"),
            ),
            ("v --shared -o ro", OptionConflict::SharedReadOnly),
            ("v --shared --discard-tail", OptionConflict::SharedTakeover),
            (
                "v --shared --tail-rate off",
                OptionConflict::SharedWithoutTail,
            ),
            (
                "v -o shared,allow_offline",
                OptionConflict::NeedsCluster("a shared mount"),
            ),
            (
                "v --takeover -o allow_offline",
                OptionConflict::NeedsCluster("a takeover"),
            ),
            (
                "v@12 -o retained,allow_offline",
                OptionConflict::NeedsCluster("a retained state"),
            ),
            ("v --home a -o ro", OptionConflict::HomeDecides),
            ("v --home a -o allow_offline", OptionConflict::HomeDecides),
            ("v@monday --standby", OptionConflict::StandbyReadOnly),
            (
                "v --standby -o writeback",
                OptionConflict::KernelCache("writeback".into()),
            ),
            ("v -o noopen,relatime", OptionConflict::NoAccessTimes),
            ("v@monday -o retained", OptionConflict::NoState("v".into())),
        ] {
            assert_eq!(request(line).err(), Some(conflict), "{line}");
        }
    }
}
