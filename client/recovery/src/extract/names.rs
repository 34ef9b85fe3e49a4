//! Chooses the names in the target. A name that its filesystem refuses or confuses with another is changed:
//!
//! ```text
//! Live: 1999        Live%3A 1999      each refused byte becomes its code
//! README, readme    README, readme~2  the later one gets a number before its extension
//! ```
//!
//! The same state and paths always give the same names, so a later run finds the files of an earlier one.

use super::Extraction;
use super::list_file::LIST_FILE;
use super::plan::{CLAIMED_NAMES, PlannedDirectory};
use super::probe::ProbeDir;
use super::report::FileFault;
use super::work_dir::WORK_DIR;
use crate::disks::DiskError;
use qsfs_fs::filesystem::NAME_BYTES_MAX;
use qsfs_fs::namespace::{Attributes, Ino};
use std::collections::HashMap;
use std::ffi::OsStr;
use std::fmt::Write as _;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

/// If the filesystem keeps all these names, no other name is tried.
const DOUBTFUL_NAMES: [&[u8]; 6] = [
    b"a:b",
    b"a?b",
    b"a\xffb",
    b"a.",
    b"CON",
    "\u{1f600}".as_bytes(),
];
/// The files of NTFS itself. Its root refuses these names, unlike the directory in which names are tried.
const NTFS_NAMES: [&str; 11] = [
    "$MFT", "$MFTMirr", "$LogFile", "$Volume", "$AttrDef", "$Bitmap", "$Boot", "$BadClus",
    "$Secure", "$UpCase", "$Extend",
];
const EXTENSION_BYTES_MAX: usize = 16;

/// Which names the filesystem of the target takes.
pub(super) struct NameRules {
    probe: ProbeDir,
    takes_all: bool,
    /// For each name that was tried, whether the filesystem keeps it.
    tried: HashMap<Vec<u8>, bool>,
}

fn escape(bytes: &[u8]) -> Vec<u8> {
    let mut text = String::new();
    for byte in bytes {
        let _ = write!(text, "%{byte:02X}");
    }
    text.into_bytes()
}

/// Whether Windows takes a file with this name before its extension for a device.
fn is_device(stem: &[u8]) -> bool {
    matches!(
        &stem.to_ascii_uppercase()[..],
        b"CON"
            | b"PRN"
            | b"AUX"
            | b"NUL"
            | [b'C', b'O', b'M', b'0'..=b'9']
            | [b'L', b'P', b'T', b'0'..=b'9']
    )
}

/// Gives equal results at least for all names that a filesystem without case confuses.
fn without_case(name: &[u8]) -> Vec<u8> {
    String::from_utf8_lossy(name)
        .to_uppercase()
        .to_lowercase()
        .into_bytes()
}

/// Returns the name with a number unless that is 1, and shortens it to the limit.
fn numbered(name: &[u8], number: u64) -> Vec<u8> {
    let dot = name.iter().rposition(|byte| *byte == b'.');
    let dot = dot.filter(|at| *at > 0 && name.len() - at <= EXTENSION_BYTES_MAX);
    let (stem, extension) = name.split_at(dot.unwrap_or(name.len()));
    let number = if number == 1 && name.len() <= NAME_BYTES_MAX {
        String::new()
    } else {
        format!("~{number}")
    };
    let mut kept = stem
        .len()
        .min(NAME_BYTES_MAX - number.len() - extension.len());
    // A character must not be cut.
    while kept > 0 && stem.get(kept).is_some_and(|byte| byte & 0xc0 == 0x80) {
        kept -= 1;
    }
    [&stem[..kept], number.as_bytes(), extension].concat()
}

impl NameRules {
    pub(super) fn find(probe: ProbeDir) -> Result<Self, DiskError> {
        let mut takes_all = true;
        for name in DOUBTFUL_NAMES {
            takes_all &= probe.keeps_name(name)?;
        }
        Ok(Self {
            probe,
            takes_all,
            tried: HashMap::new(),
        })
    }

    fn keeps(&mut self, parts: &[&[u8]]) -> Result<bool, DiskError> {
        let name = parts.concat();
        if let Some(known) = self.tried.get(&name) {
            return Ok(*known);
        }
        let is_kept = self.probe.keeps_name(&name)?;
        self.tried.insert(name, is_kept);
        Ok(is_kept)
    }

    /// Replaces the characters that the filesystem refuses at their place in the name.
    fn escaped(&mut self, name: &[u8], is_in_root: bool) -> Result<Vec<u8>, DiskError> {
        if self.takes_all {
            return Ok(name.to_vec());
        }
        let stem = name.split(|byte| *byte == b'.').next().unwrap_or_default();
        let is_reserved = (is_device(stem) && !self.keeps(&[stem])?)
            || (is_in_root
                && NTFS_NAMES
                    .iter()
                    .any(|own| own.as_bytes().eq_ignore_ascii_case(name)));
        let mut result = Vec::new();
        let mut at = 0;
        for chunk in name.utf8_chunks() {
            let letters = chunk.valid().split_inclusive(|_| true).map(str::as_bytes);
            for letter in letters.chain(chunk.invalid().chunks(1)) {
                let is_first = at == 0;
                at += letter.len();
                let after: &[u8] = if at == name.len() { b"" } else { b"b" };
                let is_kept = !(is_first && is_reserved)
                    && (letter[0].is_ascii_alphanumeric() || self.keeps(&[b"a", letter, after])?);
                result.extend(if is_kept {
                    letter.to_vec()
                } else {
                    escape(letter)
                });
            }
        }
        Ok(result)
    }
}

impl Extraction<'_> {
    fn claim_key(&self, parent: Ino, name: &[u8]) -> Vec<u8> {
        let name = match self.target.features.ignores_case {
            true => without_case(name),
            false => name.to_vec(),
        };
        [&[CLAIMED_NAMES][..], &parent.0.to_be_bytes(), &name].concat()
    }

    /// Whether an entry of the volume has got this name instead of its own, or one that the target confuses with it.
    pub(super) fn is_claimed(&self, parent: Ino, name: &[u8]) -> Result<bool, DiskError> {
        Ok(self
            .plan
            .get::<Vec<u8>>(&self.claim_key(parent, name))?
            .is_some())
    }

    /// Returns the path of an entry in the target, and reports a name that had to be changed.
    pub(super) fn choose_path(
        &mut self,
        dir: &PlannedDirectory,
        name: &[u8],
        attributes: &Attributes,
    ) -> Result<PathBuf, DiskError> {
        let (parent, dir) = (dir.attributes.ino, dir.path.path());
        let is_in_root = dir.as_os_str().is_empty();
        let path = dir.join(OsStr::from_bytes(name));
        let is_own = is_in_root
            && [WORK_DIR, LIST_FILE]
                .iter()
                .any(|own| own.as_bytes().eq_ignore_ascii_case(name));
        // A volume has a hidden directory of snapshots, which cannot be written.
        let is_reserved = is_own || (attributes.ino.is_snapshot_list() && self.target.hides(&path));
        let wanted = match is_reserved {
            true => [name, b".from-volume"].concat(),
            false => self.names.escaped(name, is_in_root)?,
        };
        if wanted == name && !self.target.features.ignores_case {
            return Ok(path);
        }
        let mut chosen = Vec::new();
        for number in 1.. {
            chosen = numbered(&wanted, number);
            let key = self.claim_key(parent, &chosen);
            // Several paths may lead through one directory, so an entry may have its name already.
            let is_free = self
                .plan
                .get::<Vec<u8>>(&key)?
                .is_none_or(|owner| owner == name);
            if is_free
                && (chosen == name || self.volume.filesystem.lookup(parent, &chosen)?.is_none())
            {
                self.plan.insert(&key, &name)?;
                break;
            }
        }
        let changed = dir.join(OsStr::from_bytes(&chosen));
        if chosen != name {
            let fault = if is_own {
                FileFault::Renamed
            } else {
                FileFault::OtherName
            };
            self.reporter.problem(&path, fault(changed.clone()))?;
        }
        Ok(changed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_numbered_name_keeps_its_extension_and_fits() {
        assert_eq!(numbered(b"a.jpg", 1), b"a.jpg");
        assert_eq!(numbered(b"a.tar.gz", 2), b"a.tar~2.gz");
        assert_eq!(numbered(b".profile", 3), b".profile~3");
        let long = numbered(format!("{}.jpg", "ü".repeat(200)).as_bytes(), 1);
        assert_eq!(long, format!("{}~1.jpg", "ü".repeat(124)).as_bytes());
    }
}
