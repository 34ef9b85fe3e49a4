//! Saves an identity in a directory, as the files `cert.pem`, `key.pem` and `ca.pem`, readable by their owner only.
//!
//! ```text
//! save:  ca.pem.next (if it differs) -> key.pem.next -> cert.pem (now the new identity is valid) -> rename both
//! ```
//! The key and the certificate cannot be replaced in one step. After a crash in between, the key of the certificate is
//! in `key.pem.next`; [`Identity::load`] uses it when `key.pem` does not belong to the certificate, and ignores it
//! otherwise. The same holds for the CA certificate. A directory that has a certificate is complete.
//!
//! Each of the three files has a [spare copy](spare), from which a load repairs it.

use super::{Identity, IdentityError, IdentityPem, PEM_BYTES_MAX};
use crate::api::Secret;
use crate::{signatures, text, tls};
use qsfs_disk::atomic_file::{self, FileMode};
use qsfs_disk::media::DiskMedia;
use qsfs_disk::spare;
use std::fs;
use std::io;
use std::path::Path;

/// File name of the certificate in an identity directory.
pub const CERT_FILE: &str = "cert.pem";
/// File name of the private key.
pub const KEY_FILE: &str = "key.pem";
/// File name of the new private key while an identity is being replaced.
pub const NEXT_KEY_FILE: &str = "key.pem.next";
/// File name of the CA certificate.
pub const CA_FILE: &str = "ca.pem";
const NEXT_CA_FILE: &str = "ca.pem.next";

fn io_error(step: &'static str, path: &Path) -> impl FnOnce(io::Error) -> IdentityError {
    let path = path.to_owned();
    move |source| IdentityError::Io { step, path, source }
}

impl Identity {
    /// Loads an identity from a directory.
    pub fn load(dir: &Path) -> Result<Self, IdentityError> {
        let checked = [CERT_FILE, KEY_FILE, CA_FILE].map(|name| {
            let is_usable = |bytes: &[u8]| {
                let read = |other: &str| match other == name {
                    true => Ok(decode_pem(bytes)),
                    false => read_pem(&dir.join(other)),
                };
                Self::from_files(read, KEY_FILE, CA_FILE).is_ok_and(|found| found.has_intact_ca())
            };
            let path = dir.join(name);
            let is_too_long =
                fs::metadata(&path).is_ok_and(|file| file.len() > PEM_BYTES_MAX as u64);
            (
                name,
                (!is_too_long)
                    .then(|| spare::read(&path, is_usable).ok())
                    .flatten(),
            )
        });
        let read = |name: &str| match checked.iter().find(|(other, _)| *other == name) {
            Some((_, Some(bytes))) => Ok(decode_pem(bytes)),
            _ => read_pem(&dir.join(name)),
        };
        let with = |key, ca| Self::from_files(|name| read_pem(&dir.join(name)), key, ca);
        Self::from_files(read, KEY_FILE, CA_FILE).or_else(|refused| {
            with(NEXT_KEY_FILE, CA_FILE)
                .or_else(|_| with(NEXT_KEY_FILE, NEXT_CA_FILE))
                // Another process may have finished a renewal between these attempts.
                .or_else(|_| with(KEY_FILE, CA_FILE))
                .map_err(|_| refused)
        })
    }

    fn from_files(
        read: impl Fn(&str) -> Result<String, IdentityError>,
        key: &str,
        ca: &str,
    ) -> Result<Self, IdentityError> {
        Self::from_pem(IdentityPem {
            certificate: read(CERT_FILE)?,
            key: Secret(read(key)?),
            ca: read(ca)?,
        })
    }

    /// Whether the CA certificate has its own signature. A load uses only its key, and so misses damage of the rest.
    pub(crate) fn has_intact_ca(&self) -> bool {
        super::certificate_from_pem("CA certificate", &self.pem.ca).is_ok_and(|der| {
            tls::parse("CA certificate", &der).is_ok_and(|ca| signatures::is_signed_by(&ca, &ca))
        })
    }

    /// Saves the identity durably and replaces an old one. After a crash, the directory has the old identity or the new
    /// one.
    pub fn save(&self, dir: &Path) -> Result<(), IdentityError> {
        fs::create_dir_all(dir).map_err(io_error("creating", dir))?;
        let _locked = DirectoryLock::dir(dir).map_err(io_error("locking", dir))?;
        self.save_locked(dir)
    }

    /// Saves the identity unless the directory has a newer certificate of it. Returns the identity that the directory
    /// has afterwards.
    pub(crate) fn save_newer(&self, dir: &Path) -> Result<Self, IdentityError> {
        let _locked = DirectoryLock::dir(dir).map_err(io_error("locking", dir))?;
        if let Ok(kept) = Self::load(dir)
            && kept.supersedes(self)
        {
            return Ok(kept);
        }
        self.save_locked(dir)?;
        Ok(self.clone())
    }

    fn save_locked(&self, dir: &Path) -> Result<(), IdentityError> {
        let next = dir.join(NEXT_KEY_FILE);
        // Completes an interrupted save first. Otherwise the key that the present certificate needs would be
        // overwritten.
        if next.exists()
            && let Ok(kept) = Self::load(dir)
        {
            kept.finish_save(dir)?;
        }
        if !has_text(&dir.join(CA_FILE), &self.pem.ca) {
            let ca = dir.join(NEXT_CA_FILE);
            write_for_owner(&ca, self.pem.ca.as_bytes()).map_err(io_error("writing", &ca))?;
        }
        write_for_owner(&next, self.pem.key.0.as_bytes()).map_err(io_error("writing", &next))?;
        let certificate = dir.join(CERT_FILE);
        write_for_owner(&certificate, self.pem.certificate.as_bytes())
            .map_err(io_error("writing", &certificate))?;
        self.finish_save(dir)
    }

    /// Gives the new files of this identity their final names, the key last.
    fn finish_save(&self, dir: &Path) -> Result<(), IdentityError> {
        for (next, name, text) in [
            (NEXT_CA_FILE, CA_FILE, &self.pem.ca),
            (NEXT_KEY_FILE, KEY_FILE, &self.pem.key.0),
        ] {
            if has_text(&dir.join(next), text) {
                rename_durably(&dir.join(next), &dir.join(name))?;
            }
        }
        for name in [CERT_FILE, KEY_FILE, CA_FILE] {
            drop(spare::read(&dir.join(name), |_| true));
        }
        Ok(())
    }
}

/// Writes a file of an identity. Root may renew the identity of a daemon that runs as another user.
fn write_for_owner(path: &Path, bytes: &[u8]) -> io::Result<()> {
    write_private(path, bytes)?;
    atomic_file::give_to_directory_owner(path)
}

fn has_text(path: &Path, pem: &str) -> bool {
    read_pem(path).is_ok_and(|found| found == pem)
}

fn rename_durably(from: &Path, to: &Path) -> Result<(), IdentityError> {
    atomic_file::rename(&DiskMedia, from, to).map_err(|error| io_error("writing", to)(error.source))
}

fn read_pem(path: &Path) -> Result<String, IdentityError> {
    let bytes = fs::metadata(path).map_err(io_error("reading", path))?.len();
    if bytes > PEM_BYTES_MAX as u64 {
        let error = io::Error::other("the file is too long to be PEM");
        return Err(io_error("reading", path)(error));
    }
    Ok(decode_pem(
        &fs::read(path).map_err(io_error("reading", path))?,
    ))
}

fn decode_pem(bytes: &[u8]) -> String {
    super::tidy_pem(&text::decode(bytes))
}

/// Locks a directory against other processes that save an identity there. The lock is held only while files are read
/// and written.
pub(crate) struct DirectoryLock {
    _dir: fs::File,
}

impl DirectoryLock {
    /// Waits for the lock of a directory.
    pub(crate) fn dir(path: &Path) -> io::Result<Self> {
        let dir = fs::File::open(path)?;
        dir.lock()?;
        Ok(Self { _dir: dir })
    }

    /// Waits for the lock of the directory that contains a file.
    pub(crate) fn parent_of(path: &Path) -> io::Result<Self> {
        Self::dir(parent(path))
    }
}

fn parent(path: &Path) -> &Path {
    path.parent()
        .filter(|dir| !dir.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

/// Replaces a file durably and atomically. Only its owner may read it.
pub fn write_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    atomic_file::replace(path, bytes, FileMode::Private).map_err(|error| error.source)
}
