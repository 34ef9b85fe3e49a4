//! `qsfs extract --list`: shows what can be extracted, for a machine that cannot mount the disks.

use super::{ExtractArguments, state_json};
use crate::disks::{GivenDisks, failure};
use crate::output::{TextTable, print, print_json};
use crate::units;
use qsfs_fs::namespace::{Attributes, Time};
use qsfs_proto::clock::format_rfc3339;
use qsfs_recovery::internal::{escaped, list_path};
use serde::Serialize;
use serde_json::json;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

/// A file, a snapshot or a retained state.
#[derive(Serialize)]
struct ListedItem {
    /// What to give as PATH, or with `--state`.
    name: String,
    time_ms: u64,
    /// `None` for all but regular files.
    bytes: Option<u64>,
    /// `None` for all but the states of a mirror.
    #[serde(skip_serializing_if = "Option::is_none")]
    is_incomplete: Option<bool>,
}

fn time_ms(time: Time) -> u64 {
    u64::try_from(time.seconds).map_or(0, |seconds| seconds.saturating_mul(1_000))
}

fn item_of(path: &Path, file: &Attributes) -> ListedItem {
    let slash = if file.kind() == libc::S_IFDIR {
        "/"
    } else {
        ""
    };
    ListedItem {
        name: escaped(path) + slash,
        time_ms: time_ms(file.mtime),
        bytes: (file.kind() == libc::S_IFREG).then_some(file.size),
        is_incomplete: None,
    }
}

fn print_items(heading: &str, items: &[ListedItem]) -> anyhow::Result<()> {
    let has_sizes = items.iter().any(|item| item.bytes.is_some());
    let mut table = TextTable::new(&[heading, "TIME", if has_sizes { "SIZE" } else { "" }]);
    for item in items {
        let detail = match item.is_incomplete {
            Some(true) => "incomplete".to_owned(),
            _ => item.bytes.map(units::bytes).unwrap_or_default(),
        };
        table.row(vec![
            item.name.clone(),
            format_rfc3339(item.time_ms),
            detail,
        ]);
    }
    match items.is_empty() {
        true => Ok(()),
        false => print(&format!("\n{}", table.render())),
    }
}

pub(super) async fn run(arguments: &ExtractArguments, given: GivenDisks) -> anyhow::Result<()> {
    let scratch = crate::scratch::dir_for_disks(None, &given)?;
    let disks = given.open(scratch.path())?;
    let volume = disks.open_state(arguments.state, false).await?;
    arguments.say(&disks.describe(&volume))?;
    let filesystem = &volume.filesystem;
    let mut files = Vec::new();
    let root = [PathBuf::new()];
    let paths = Some(&arguments.paths[..]).filter(|paths| !paths.is_empty());
    for path in paths.unwrap_or(&root) {
        let listed = list_path(filesystem, path, &mut |path, file| {
            files.push(item_of(path, file));
        });
        listed.map_err(failure)?;
    }
    files.sort_by(|one, other| one.name.cmp(&other.name));
    let mut snapshots = Vec::new();
    let mut states = Vec::new();
    if paths.is_none() {
        let dir = PathBuf::from(OsStr::from_bytes(&filesystem.snapshot_directory()?));
        snapshots.extend(filesystem.snapshots()?.iter().map(|snapshot| ListedItem {
            name: escaped(&dir.join(OsStr::from_bytes(&snapshot.name))),
            time_ms: time_ms(snapshot.created),
            bytes: None,
            is_incomplete: None,
        }));
        states.extend(disks.listed_states().await?.iter().map(|state| ListedItem {
            name: state.number.to_string(),
            time_ms: state.time_ms,
            bytes: None,
            is_incomplete: state.is_incomplete,
        }));
    }
    if arguments.json {
        let mut shown = state_json(&disks, &volume);
        shown["files"] = json!(files);
        shown["snapshots"] = json!(snapshots);
        shown["states"] = json!(states);
        return print_json("listing", &shown);
    }
    print_items("PATH", &files)?;
    print_items("SNAPSHOT", &snapshots)?;
    print_items("STATE", &states)?;
    match paths.is_some() || disks.given.has_only_mirrors() {
        true => Ok(()),
        false => print("\nthe disks may have further states, which --state reaches by a time\n"),
    }
}
