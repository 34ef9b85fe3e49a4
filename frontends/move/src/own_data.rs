//! Recognises what must not move into a volume, because QSFS needs it to serve, open or recover that volume.
//!
//! It goes by contents, so it also finds the data of stopped processes, of other machines and of earlier versions.

use super::{copy, stamp};
use qsfs_agent::internal::{MARKER_FILE, TAILS_ROOT};
use qsfs_volume::kit::{KIT_BYTES_MAX, RecoveryKit};
use qsfs_zstor::id::VolumeId;
use std::fs::Metadata;
use std::io::{self, Read as _};
use std::path::Path;

/// A directory belongs to QSFS if it has all names of one of these lists.
const SIGNS: [&[&str]; 9] = [
    // A backend, also if it has lost its marker, and a 0-db.
    &[MARKER_FILE],
    &["qsfs-label", "pieces"],
    &["qsfs-zdb", "namespaces"],
    // A machine, a metadata node, an agent and a mount.
    &["machine.toml", "machine.lock"],
    &["node.toml", "identity"],
    &["agent.toml", "identity"],
    &["client.toml", "datafiles"],
    // A mirror, also if it was renamed.
    &["states", "lists", "objects", "README.txt"],
    // The files of a 0-db namespace.
    &["namespace", "datafiles", "lock"],
];
/// The names of the directory with the tails of an agent, and of the one in which `qsfs extract` works.
const DIRECTORY_NAMES: [&str; 2] = [TAILS_ROOT, ".qsfs-extract"];
/// Below the target of a symlink, this many levels are searched, and this many entries of each level.
const SEARCHED_LEVELS: usize = 3;
const SEARCHED_ENTRIES_MAX: usize = 1_000;
/// This much of each file is read to recognise it.
const HEAD_BYTES: u64 = 4 << 10;
const BACKUP_MAGIC: &[u8] = b"QSFSSNAP";
/// The end of the name of the key that lies beside a backup.
const BACKUP_KEY_SUFFIX: &str = ".ca-key.pem";
/// The first line of a kit, or of a part of a kit, has one of these. So a damaged kit stays too.
const KIT_HEADINGS: [&str; 3] = [
    "QSFS recovery kit of the volume",
    "QSFS paper kit of the volume",
    "QSFS recovery kit. Whoever",
];
/// A file with one of these words may be a kit without its heading, as when it was typed in.
const KIT_WORDS: [&str; 4] = ["key_id", "keyid", "KEYID", "QSFS RECOVERY KIT"];
const CLUSTER_FILE_FIELDS: [&str; 4] = ["cluster = ", "role = ", "endpoints = ", "certificate = "];

pub(super) struct OwnData {
    directories: Vec<Metadata>,
}

impl OwnData {
    pub(super) fn new(state_dir: &Path) -> Self {
        let cluster_file = qsfs_admin::cluster_file::user_path().ok();
        let configuration = cluster_file.as_deref().and_then(Path::parent);
        let system = [qsfs_admin::internal::MACHINE_DATA_DIR, "/etc/qsfs"].map(Path::new);
        let directories = system.into_iter().chain([state_dir]).chain(configuration);
        Self {
            directories: directories.filter_map(|dir| dir.metadata().ok()).collect(),
        }
    }

    /// Whether a symlink leads to a file of QSFS, or to a directory not far above its data. A configuration may name
    /// that data by a path through the symlink.
    pub(super) fn is_behind(&self, link: &Path) -> bool {
        let Ok(target) = link.canonicalize() else {
            return false;
        };
        if let Some(found) = target
            .metadata()
            .ok()
            .filter(|found| found.is_file() && found.len() > 0)
        {
            return why_file_is_needed(&target, &found).is_ok_and(|why| why.is_some());
        }
        let mut level = vec![target];
        for _ in 0..SEARCHED_LEVELS {
            let entries = level
                .iter()
                .flat_map(std::fs::read_dir)
                .flatten()
                .flatten()
                .take(SEARCHED_ENTRIES_MAX);
            let dirs = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
            level = dirs.map(|entry| entry.path()).collect();
            if level.iter().any(|dir| self.has_directory(dir)) {
                return true;
            }
        }
        false
    }

    /// Whether this is a directory of QSFS, or a symlink to one, which a configuration may name.
    pub(super) fn has_directory(&self, dir: &Path) -> bool {
        let Some(found) = dir.metadata().ok().filter(Metadata::is_dir) else {
            return false;
        };
        let name = dir.file_name().unwrap_or_default().to_string_lossy();
        let is_mirror = name
            .strip_prefix("qsfs-")
            .is_some_and(|id| id.parse::<VolumeId>().is_ok());
        let has = |name: &&str| dir.join(name).exists();
        is_mirror
            || DIRECTORY_NAMES.contains(&&*name)
            || SIGNS.iter().any(|names| names.iter().all(has))
            || self
                .directories
                .iter()
                .any(|own| stamp::is_same_file(own, &found))
    }
}

/// Returns why a regular file must stay outside of the volume, if it must.
pub(super) fn why_file_is_needed(
    path: &Path,
    found: &Metadata,
) -> io::Result<Option<&'static str>> {
    let mut head = Vec::new();
    copy::open(path)?.take(HEAD_BYTES).read_to_end(&mut head)?;
    if head.starts_with(BACKUP_MAGIC) || path.to_string_lossy().ends_with(BACKUP_KEY_SUFFIX) {
        return Ok(Some(
            "it belongs to a backup of the metadata, which you need when the cluster is lost",
        ));
    }
    if found.len() > KIT_BYTES_MAX {
        return Ok(None);
    }
    // Without its zero bytes, text in UTF-16 has the same words.
    head.retain(|byte| *byte != 0);
    let head = String::from_utf8_lossy(&head);
    if is_kit(path, &head) {
        return Ok(Some(
            "it is a recovery kit, which you need to open a volume",
        ));
    }
    let is_cluster_file = CLUSTER_FILE_FIELDS
        .iter()
        .all(|field| head.lines().any(|line| line.starts_with(field)));
    Ok(is_cluster_file.then_some("it is a cluster file, which you need to reach the cluster"))
}

fn is_kit(path: &Path, head: &str) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let heading = head.lines().next().unwrap_or_default();
    let may_be_kit =
        name.to_lowercase().contains("kit") || KIT_WORDS.iter().any(|word| head.contains(word));
    KIT_HEADINGS.iter().any(|words| heading.contains(words))
        || head.contains("-BEGIN QSFS KIT PART")
        || may_be_kit && RecoveryKit::load_checked(path).is_ok()
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use std::fs;

    #[test]
    fn a_directory_of_qsfs_is_known_by_all_its_names_together() {
        for (names, is_own) in [
            (&[MARKER_FILE][..], true),
            (&["node.toml", "identity"], true),
            (&["states", "lists", "objects", "README.txt"], true),
            (&["node.toml", "package.json"], false),
            (&["states", "lists", "objects"], false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            for name in names {
                fs::write(dir.path().join(name), "").unwrap();
            }
            let own_data = OwnData::new(&dir.path().join("state"));
            assert_eq!(own_data.has_directory(dir.path()), is_own, "{names:?}");
        }
    }

    #[test]
    fn kits_backups_and_cluster_files_stay_whatever_their_names_are() {
        let heading = "# QSFS recovery kit of the volume files\n";
        let utf_16: Vec<u8> = heading.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for (content, reason) in [
            (heading.as_bytes(), Some("recovery kit")),
            (&utf_16, Some("recovery kit")),
            (b"QSFSSNAP...", Some("backup")),
            (
                b"cluster = 1\nrole = 2\nendpoints = 3\ncertificate = 4\n",
                Some("cluster file"),
            ),
            (b"cluster = 1\nrole = 2\n", None),
            (b"Buy a first aid kit, and note its key_id.\n", None),
        ] {
            let file = tempfile::NamedTempFile::new().unwrap();
            fs::write(&file, content).unwrap();
            let found = why_file_is_needed(file.path(), &file.path().metadata().unwrap()).unwrap();
            assert_eq!(found.is_some(), reason.is_some(), "{found:?}");
            assert!(
                found
                    .zip(reason)
                    .is_none_or(|(found, reason)| found.contains(reason)),
                "{found:?}"
            );
        }
    }
}
