//! What a hosted backend keeps for the day when its agent is gone: `README.txt` and `qsfs-format.md` for a stranger who
//! finds the disk, and `qsfs-rejoin.toml` for the agent that takes the disk back.
//!
//! Invariants: the key on a disk is never replaced while it can be read, because copies of the disk and metad rely on
//! it; a backend works without these files.

use crate::backends::hosted::MARKER_FILE;
use crate::config::{AgentConfig, HostedConfig};
use qsfs_disk::atomic_file::{self, FileMode};
use qsfs_proto::api::Secret;
use qsfs_zstor::id::Salt;
use qsfs_zstor::random::os_rng;
use serde::{Deserialize, Serialize};
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

const README_FILE: &str = "README.txt";
pub(super) const FORMAT_FILE: &str = "qsfs-format.md";
/// A disk carries no program that reads it, because whoever keeps the disk could make that program steal the kit.
const FORMAT_PAGE: &str = include_str!("../../../docs/internals/format.md");
const REJOIN_FILE: &str = "qsfs-rejoin.toml";
/// The first line of the README. A file that begins differently was written by the owner of the disk, and stays.
const README_TITLE: &str =
    "This directory is one disk of a QSFS cluster. Do not change or delete anything in it.\n";

/// Content of `qsfs-rejoin.toml`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RejoinFile {
    /// Proves to metad that an agent has this disk.
    pub(crate) key: Secret,
    /// The delay of deletions of the agent that has last served the disk.
    pub(crate) delete_delay_s: u32,
}

impl RejoinFile {
    /// Returns `None` if the file is missing or damaged.
    pub(crate) fn read(dir: &Path) -> io::Result<Option<Self>> {
        match fs::read(dir.join(REJOIN_FILE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            bytes => Ok(toml::from_str(&String::from_utf8_lossy(&bytes?)).ok()),
        }
    }

    /// Stores this delay in a directory, with a new key if there is none. Returns the key.
    pub(crate) fn update(dir: &Path, delete_delay_s: u32) -> io::Result<Secret> {
        let found = Self::read(dir)?;
        let new = Self {
            key: found.clone().map_or_else(random_secret, |found| found.key),
            delete_delay_s,
        };
        if found.as_ref() != Some(&new) {
            let text = toml::to_string(&new).expect("plain fields always encode");
            atomic_file::replace(&dir.join(REJOIN_FILE), text.as_bytes(), FileMode::Private)?;
        }
        Ok(new.key)
    }
}

/// Draws 256 bits, as hexadecimal digits.
pub(crate) fn random_secret() -> Secret {
    let mut rng = os_rng();
    Secret(format!(
        "{}{}",
        Salt::random(&mut rng),
        Salt::random(&mut rng)
    ))
}

/// What the files of a backend should say.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BackendNotes {
    readme: String,
    delete_delay_s: u32,
}

impl BackendNotes {
    pub(crate) fn of(config: &AgentConfig, backend: &HostedConfig) -> Self {
        let AgentConfig {
            cluster,
            location,
            node,
            ..
        } = config;
        let id = backend.id.map_or("unknown".to_owned(), |id| id.to_string());
        let dir = backend.dir.to_string_lossy().replace(char::is_control, "?");
        let size = backend.capacity_bytes;
        let readme = format!(
            "{README_TITLE}
QSFS is a filesystem that encrypts files and spreads them over several disks, often in several places.
The files cannot be seen here, but they may be somebody's only copy.

Cluster: {cluster}
Backend: {id}
Location: {location}
Machine: {node}
Directory: {dir}

To get the files, you need three things:

1. The recovery kit. It is a small text file whose name usually ends in .kit, or a printed page.
   It has the key, and nobody can read the files without it. Each volume has a kit of its own.
2. The other disks of this cluster, as many as you can find. Each has a README.txt with the same
   line \"Cluster\". Some of them may be missing.
3. The program qsfs, version 0.9.0 or later, on a computer with Linux.

Connect the disks to that computer, and run this command with one --from for each disk. DISK is the
directory that has the README.txt, and DIR is a new directory for the files. The disks are only read.

    qsfs extract --kit KIT --from DISK --from DISK --to DIR

If the cluster still runs, this command puts the disk back into service, with all that it holds.
Give one --disk for each disk of the machine:

    qsfs join TOKEN --location {location} --name {node} --disk DISK={size}

The manual of QSFS has the details, in docs/guide/disks-and-kit.md and docs/guide/reinstall.md.
If QSFS itself cannot be had any more, {FORMAT_FILE} tells a programmer how to read the disks.
"
        );
        Self {
            readme,
            delete_delay_s: config.delete_delay_s,
        }
    }

    /// Writes the files that differ, and returns the key of the disk. Blocks on I/O.
    pub(crate) fn write(&self, dir: &Path) -> io::Result<Secret> {
        beside_marker(dir, |target| {
            let key = RejoinFile::update(target, self.delete_delay_s);
            let readme = write_text(&target.join(README_FILE), &self.readme, is_own_text);
            let format = write_text(&target.join(FORMAT_FILE), FORMAT_PAGE, |_| true);
            if let Err(error) = readme.and(format) {
                let dir = dir.display();
                tracing::warn!(%dir, %error, "cannot write {README_FILE} or {FORMAT_FILE}; the backend works without \
                    them");
            }
            key
        })
    }
}

/// Writes a text for people, unless the file has it already, or has a text that `may_replace` refuses.
fn write_text(path: &Path, text: &str, may_replace: fn(&[u8]) -> bool) -> io::Result<()> {
    match fs::read(path) {
        Ok(old) if old == text.as_bytes() || !may_replace(&old) => return Ok(()),
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    atomic_file::replace_with(&qsfs_disk::media::DiskMedia, path, |temporary| {
        let mut file = File::create_new(temporary)?;
        // The umask of the service would hide the text from the stranger for whom it is meant. Some filesystems have
        // no modes.
        drop(file.set_permissions(Permissions::from_mode(0o644)));
        io::Write::write_all(&mut file, text.as_bytes())?;
        file.sync_all()
    })
}

/// Lets `write` open files through one handle of the directory of a backend. Otherwise they could land on the bare
/// mount point if the disk is unmounted in between.
pub(super) fn beside_marker<T>(
    dir: &Path,
    write: impl FnOnce(&Path) -> io::Result<T>,
) -> io::Result<T> {
    let handle = File::open(dir)?;
    let pinned = PathBuf::from(format!("/proc/self/fd/{}", handle.as_raw_fd()));
    let target = if pinned.exists() { &pinned } else { dir };
    target.join(MARKER_FILE).metadata()?;
    write(target)
}

fn is_own_text(text: &[u8]) -> bool {
    text.starts_with(README_TITLE.as_bytes())
}

/// Whether this is a README that an agent has written.
pub(crate) fn is_own_readme(path: &Path) -> bool {
    path.ends_with(README_FILE) && fs::read(path).is_ok_and(|text| is_own_text(&text))
}
