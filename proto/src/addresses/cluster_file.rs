//! Changes the addresses in a cluster file, and nothing else.
//!
//! Any command may do this without being asked, so the file keeps its comments, its owner and its permissions, and a
//! symbolic link stays a link. Where that is not possible, the file is left as it is.

use super::LearnedAddresses;
use crate::context::{self, CONTEXT_BYTES_MAX};
use crate::identity::DirectoryLock;
use crate::text;
use qsfs_disk::atomic_file;
use qsfs_disk::media::DiskMedia;
use qsfs_zstor::id::ClusterId;
use rustix::fs::{XattrFlags, fsetxattr, getxattr};
use serde::Deserialize;
use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::Path;
use toml::Spanned;
use zeroize::Zeroizing;

const ACL_ATTRIBUTE: &str = "system.posix_acl_access";
/// The size of the largest extended attribute.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

#[derive(Deserialize)]
struct AddressFields {
    cluster: String,
    endpoints: Spanned<Vec<String>>,
}

/// The text of a cluster file, and its addresses.
struct ParsedFile {
    text: Zeroizing<String>,
    endpoints: Spanned<Vec<String>>,
}

impl ParsedFile {
    fn read(path: &Path, cluster: ClusterId) -> io::Result<Self> {
        // Opening a pipe for the second time could wait forever.
        if !path.metadata()?.is_file() {
            return Err(io::Error::other("it is not a regular file"));
        }
        let mut text = context::read(path, CONTEXT_BYTES_MAX).map_err(io::Error::other)?;
        if text.parse::<toml::Table>().is_err() {
            text = text::tidy(&text);
        }
        // The full error would quote the line, which may contain the key.
        let mut fields: AddressFields =
            toml::from_str(&text).map_err(|error| io::Error::other(error.message().to_owned()))?;
        if text::compact(&fields.cluster).parse() != Ok(cluster) {
            return Err(io::Error::other("it belongs to another cluster"));
        }
        for address in fields.endpoints.get_mut() {
            *address = text::compact(address).to_string();
        }
        let endpoints = fields.endpoints;
        Ok(Self { text, endpoints })
    }

    /// Returns the new text, or `None` if nothing changes.
    fn merged(mut self, learned: &LearnedAddresses) -> Option<Zeroizing<String>> {
        let merged = learned.merge(self.endpoints.get_ref());
        if merged == *self.endpoints.get_ref() {
            return None;
        }
        let list = toml::Value::from(merged).to_string();
        self.text.replace_range(self.endpoints.span(), &list);
        Some(self.text)
    }
}

pub(super) fn read(path: &Path, cluster: ClusterId) -> io::Result<Vec<String>> {
    Ok(ParsedFile::read(path, cluster)?.endpoints.into_inner())
}

pub(super) fn keep(path: &Path, cluster: ClusterId, learned: &LearnedAddresses) -> io::Result<()> {
    // Nearly always nothing is new, and then no lock is needed.
    if ParsedFile::read(path, cluster)?.merged(learned).is_none() {
        return Ok(());
    }
    let path = path.canonicalize()?;
    let _locked = DirectoryLock::parent_of(&path)?;
    match ParsedFile::read(&path, cluster)?.merged(learned) {
        Some(text) => {
            replace_content(&path, text.as_bytes()).inspect(|()| context::update_spare(&path))
        }
        None => Ok(()),
    }
}

/// Replaces a file atomically by one with the same owner and permissions.
fn replace_content(path: &Path, content: &[u8]) -> io::Result<()> {
    let old = path.metadata()?;
    if old.permissions().readonly() {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    let mut created = None;
    let replaced = atomic_file::replace_with(&DiskMedia, path, |temporary| -> io::Result<()> {
        let mut options = OpenOptions::new();
        options.write(true).create_new(true).mode(0o600);
        let mut file = options.open(temporary)?;
        created = Some(temporary.to_owned());
        fchown(&file, Some(old.uid()), Some(old.gid()))?;
        // With an ACL, the mode alone would give the rights of its named users to the whole group.
        let mut acl = vec![0; ATTRIBUTE_BYTES_MAX];
        if let Ok(bytes) = getxattr(path, ACL_ATTRIBUTE, &mut acl[..]) {
            fsetxattr(&file, ACL_ATTRIBUTE, &acl[..bytes], XattrFlags::empty())?;
        }
        file.set_permissions(old.permissions())?;
        file.write_all(content)?;
        file.sync_all()
    });
    if let (Err(_), Some(temporary)) = (&replaced, created) {
        // The copy has the private key. The first error is the one to report.
        let _ = fs::remove_file(temporary);
    }
    replaced
}
