//! Second copies of small files, from which damage on the disk is repaired. The copy of `NAME` is `NAME.spare`.
//!
//! Owners edit some of these files, and older versions write them without knowing of the copy. So a file that differs
//! from its copy is not damaged for that reason alone. It counts as damaged if two of three signs are there:
//!
//! 1. Nobody has written it: its time of modification is still the one in the copy.
//! 2. The difference looks like a fault of a disk: one flipped bit, or bytes that were erased.
//! 3. Its reader cannot use it.
//!
//! Any other difference is an edit, which becomes the new copy if the reader can use it.
//!
//! Invariants:
//! - A missing file is never restored. Its copy is deleted instead.
//! - A copy has the owner and the mode of its file. A copy that belongs to anybody else is ignored.
//! - A copy is a precaution, so the failure to write one is no error.
//!
//! Byte layout: `docs/internals/format.md`, section "Spare copies".

#[cfg(test)]
mod tests;

use crate::media::{DiskMedia, is_unreadable};
use crate::repair_notes;
use std::fs::{self, File, Metadata, OpenOptions, Permissions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{
    FileExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown,
};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// First bytes of a copy; the digit is the version.
const MAGIC: &[u8; 8] = b"QSFSSPR1";
/// The magic, the time of modification, and the checksum.
const OVERHEAD_BYTES: u64 = 8 + 16 + 4;
/// Larger files get no copy.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Two writes of a file within this time may leave the same time of modification.
const CLOCK_STEP_MAX: Duration = Duration::from_secs(2);

/// What a file held when it was last known to be good.
#[derive(Debug, PartialEq, Eq)]
struct SpareCopy {
    modified_ns: i128,
    content: Vec<u8>,
}

impl SpareCopy {
    fn encode(&self) -> Vec<u8> {
        let mut raw = [MAGIC, &self.modified_ns.to_le_bytes()[..], &self.content].concat();
        raw.extend(crc32fast::hash(&raw).to_le_bytes());
        raw
    }

    fn decode(raw: &[u8]) -> Option<Self> {
        let (body, crc) = raw.split_last_chunk()?;
        let (modified_ns, content) = body.strip_prefix(MAGIC)?.split_first_chunk()?;
        (crc32fast::hash(body) == u32::from_le_bytes(*crc)).then(|| Self {
            modified_ns: i128::from_le_bytes(*modified_ns),
            content: content.to_vec(),
        })
    }

    /// Whether `found` could be this content after a fault of the disk.
    fn could_rot_to(&self, found: &[u8]) -> bool {
        let changed = || {
            self.content
                .iter()
                .zip(found)
                .filter(|(old, new)| old != new)
        };
        let bits: u32 = changed().map(|(old, new)| (old ^ new).count_ones()).sum();
        // Disks give zeros for a lost block, and flash memory gives ones.
        let is_erased = [0, u8::MAX].map(|erased| changed().all(|(_, new)| *new == erased));
        found.len() == self.content.len() && (bits == 1 || is_erased.contains(&true))
    }
}

/// Returns the path of the copy of a file.
pub fn path_of(file: &Path) -> PathBuf {
    let mut path = file.as_os_str().to_owned();
    path.push(".spare");
    path.into()
}

/// Reads a file, and repairs it if it is damaged. Also brings its copy up to date. `is_usable` says whether a content
/// is valid, and is called only if the copy has another content. Symbolic links and pipes are only read.
pub fn read(path: &Path, is_usable: impl FnOnce(&[u8]) -> bool) -> io::Result<Vec<u8>> {
    match path.symlink_metadata() {
        Ok(found) if found.is_file() && found.len() <= FILE_BYTES_MAX => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            remove(path);
            return Err(error);
        }
        _ => return fs::read(path),
    }
    repair_notes::look_in(path.parent().unwrap_or(Path::new(".")));
    let file = open(path, OpenOptions::new().read(true))?;
    let found = read_all(&file);
    let facts = file.metadata()?;
    let raw = read_copy(path, &facts);
    let copy = raw.as_ref().and_then(|(raw, _)| SpareCopy::decode(raw));
    let is_unwritten = |copy: &SpareCopy| copy.modified_ns == modified_ns(&facts);
    let found = match (found, &copy) {
        (Err(error), Some(copy))
            if is_unreadable(&error)
                && (is_unwritten(copy) || facts.len() == copy.content.len() as u64) =>
        {
            return Ok(restore(path, &facts, copy));
        }
        (found, _) => found?,
    };
    match &copy {
        Some(copy) if copy.content == found => {
            let has_rights =
                raw.is_some_and(|(_, own)| rights(&own) == wanted_rights(&file, &facts));
            if is_unwritten(copy) && has_rights {
                return Ok(found);
            }
        }
        Some(copy) => {
            let is_usable = is_usable(&found);
            let signs = [is_unwritten(copy), copy.could_rot_to(&found), !is_usable];
            if signs.into_iter().filter(|sign| *sign).count() >= 2 {
                return Ok(restore(path, &facts, copy));
            }
            if !is_usable {
                return Ok(found);
            }
        }
        None if !is_usable(&found) => return Ok(found),
        // A copy that is still being written is shorter.
        None if raw.is_some_and(|(_, own)| own.len() == facts.len() + OVERHEAD_BYTES) => {
            repair_notes::note(&DiskMedia, &path_of(path), "is written again");
        }
        None => {}
    }
    if let Err(error) = write_copy(path, &file, &found) {
        tracing::debug!(path = %path.display(), %error, "cannot keep a spare copy of a file");
    }
    Ok(found)
}

/// Like [`read`], for a file in UTF-8.
pub fn read_to_string(path: &Path, is_usable: impl FnOnce(&str) -> bool) -> io::Result<String> {
    let bytes = read(path, |bytes| str::from_utf8(bytes).is_ok_and(is_usable))?;
    String::from_utf8(bytes)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error.utf8_error()))
}

/// Makes the copy of a file that was just written, or deletes the copy of a file that was just removed.
pub fn update(path: &Path) {
    remove(path);
    drop(read(path, |_| true));
}

fn remove(path: &Path) {
    // There may be none, and the directory may be read-only.
    drop(fs::remove_file(path_of(path)));
}

/// Root may work in the directory of a service, whose user could put a link or a pipe there.
fn open(path: &Path, options: &mut OpenOptions) -> io::Result<File> {
    options
        .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK)
        .open(path)
}

fn read_all(file: &File) -> io::Result<Vec<u8>> {
    // With room for nearly every file, the read does not begin in steps of a few bytes.
    let mut bytes = Vec::with_capacity(8 << 10);
    file.take(FILE_BYTES_MAX + OVERHEAD_BYTES)
        .read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn modified_ns(facts: &Metadata) -> i128 {
    i128::from(facts.mtime()) * 1_000_000_000 + i128::from(facts.mtime_nsec())
}

/// The group and the mode of a file.
fn rights(facts: &Metadata) -> (u32, u32) {
    (facts.gid(), facts.mode() & 0o666)
}

fn wanted_rights(file: &File, facts: &Metadata) -> (u32, u32) {
    let (group, mode) = rights(facts);
    // With an ACL, the mode alone would give the rights of its named users to the whole group.
    let acl = rustix::fs::fgetxattr(file, "system.posix_acl_access", &mut [0_u8; 0][..]);
    (group, if acl.is_ok() { mode & 0o600 } else { mode })
}

/// Returns the bytes of the copy, which are empty if they cannot be read.
fn read_copy(path: &Path, original: &Metadata) -> Option<(Vec<u8>, Metadata)> {
    let file = open(&path_of(path), OpenOptions::new().read(true)).ok()?;
    let facts = file.metadata().ok()?;
    if !facts.is_file() || facts.uid() != original.uid() {
        return None;
    }
    let raw = read_all(&file).unwrap_or_default();
    Some((raw, facts))
}

/// Writes the copy in place: a temporary file could keep a key after a crash, and the checksum shows a torn copy.
fn write_copy(path: &Path, original: &File, content: &[u8]) -> io::Result<()> {
    let facts = original.metadata()?;
    let user = nix::unistd::geteuid();
    if !user.is_root() && user.as_raw() != facts.uid() {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    remove(path);
    let mut options = OpenOptions::new();
    let mut file = open(
        &path_of(path),
        options.write(true).create_new(true).mode(0o600),
    )?;
    let mut fill = || {
        let (group, mode) = wanted_rights(original, &facts);
        fchown(&file, Some(facts.uid()), Some(group))?;
        file.set_permissions(Permissions::from_mode(mode))?;
        // The clock of a filesystem advances in steps. A time just before the present step differs from that of any
        // later write.
        let modified = facts.modified()?;
        let age = SystemTime::now().duration_since(modified);
        if age.unwrap_or_default() < CLOCK_STEP_MAX {
            original.set_modified(modified - Duration::from_nanos(1))?;
        }
        let facts = original.metadata()?;
        let mut now = vec![0; content.len()];
        original.read_exact_at(&mut now, 0)?;
        if now != content || facts.len() != content.len() as u64 {
            return Err(io::Error::other("the file is being changed"));
        }
        let copy = SpareCopy {
            modified_ns: modified_ns(&facts),
            content: now,
        };
        file.write_all(&copy.encode())?;
        file.sync_all()
    };
    fill().inspect_err(|_| remove(path))
}

/// Writes the content of the copy over the damaged file, and returns it. The file keeps its inode, so its rights stay,
/// and a newer file that another process has put in its place is not affected.
fn restore(path: &Path, damaged: &Metadata, copy: &SpareCopy) -> Vec<u8> {
    let write = || {
        let file = open(path, OpenOptions::new().write(true))?;
        let facts = file.metadata()?;
        if (facts.ino(), modified_ns(&facts)) != (damaged.ino(), modified_ns(damaged)) {
            return Err(io::Error::other("the file is being changed"));
        }
        file.write_all_at(&copy.content, 0)?;
        file.set_len(copy.content.len() as u64)?;
        file.set_modified(damaged.modified()?)?;
        file.sync_all()
    };
    let remedy = match write() {
        Ok(()) => "was restored from its spare copy".to_owned(),
        Err(error) => format!("its spare copy is used, because it cannot be written ({error})"),
    };
    repair_notes::note(&DiskMedia, path, &remedy);
    copy.content.clone()
}
