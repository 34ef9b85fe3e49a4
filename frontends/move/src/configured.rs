//! Lists the paths at which this machine expects disks, backends and mirrors.
//!
//! While a disk is unplugged, its mount point is an ordinary empty directory, and a symlink to it leads nowhere. Only
//! the configuration shows that they are needed. Files that this user cannot read are left out.

use qsfs_admin::mount_users::{entries, processes};
use qsfs_fuse_client::internal::fstab_paths;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

const FILE_BYTES_MAX: u64 = 1 << 20;

pub(super) fn paths() -> BTreeSet<PathBuf> {
    let mut paths = BTreeSet::from_iter(fstab_paths(&read(Path::new("/etc/fstab"))));
    for unit in entries(Path::new("/etc/systemd/system")) {
        if unit.extension().is_some_and(|kind| kind == "mount") {
            paths.extend(assigned(&read(&unit), &["What", "Where"]));
        }
    }
    for service in entries(Path::new("/etc/default")) {
        if service
            .file_name()
            .is_some_and(|name| name.as_encoded_bytes().starts_with(b"qsfs-"))
        {
            paths.extend(assigned(&read(&service), &["TARGET", "DIR"]));
        }
    }
    let agents = processes().filter_map(|process| data_of_agent(&process));
    for data in agents.chain([qsfs_admin::internal::AGENT_DATA_DIR.into()]) {
        add_strings_of(&data.join("agent.toml"), &mut paths);
        add_strings_of(&data.with_file_name("machine.toml"), &mut paths);
    }
    paths.retain(|path| path.is_absolute());
    paths
}

fn read(path: &Path) -> String {
    let mut bytes = Vec::new();
    if path.is_file()
        && let Ok(file) = File::open(path)
    {
        drop(file.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Returns the values of the lines `NAME=VALUE` that have one of these names.
fn assigned(text: &str, names: &[&str]) -> Vec<PathBuf> {
    text.lines()
        .filter_map(|line| line.split_once('='))
        .filter(|(name, _)| names.contains(&name.trim()))
        .map(|(_, value)| value.trim().trim_matches(['"', '\'']).into())
        .collect()
}

/// Returns the data directory of a process, if it is an agent that was given one.
fn data_of_agent(process: &Path) -> Option<PathBuf> {
    let line = read(&process.join("cmdline"));
    let mut words = line.split('\0').skip_while(|word| *word != "agent");
    let rest = words.find_map(|word| word.strip_prefix("--data"))?;
    let data = rest.strip_prefix('=').or_else(|| words.next())?;
    Some(process.join("cwd").join(data))
}

/// Takes each string of a TOML file for a path, so that the files of all versions are understood.
fn add_strings_of(file: &Path, paths: &mut BTreeSet<PathBuf>) {
    let mut values = Vec::from_iter(toml::from_str(&read(file)).map(toml::Value::Table));
    while let Some(value) = values.pop() {
        match value {
            toml::Value::String(text) => paths.extend([PathBuf::from(text)]),
            toml::Value::Array(items) => values.extend(items),
            toml::Value::Table(table) => values.extend(table.into_iter().map(|(_, value)| value)),
            _ => {}
        }
    }
}
