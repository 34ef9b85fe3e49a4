//! Layout of a state directory: the paths and file names in it.
//!
//! ```text
//! STATE/lock                         held by the running mount
//! STATE/client.toml                  the client, cluster and volume it belongs to
//! STATE/volume.kit                   the volume's key, 0600
//! STATE/volume-{key id}.kit          a former kit with a key that a rollback has taken out of use
//! STATE/control.sock                 control socket of the running mount
//! STATE/replace.sock                 socket on which the running mount passes itself to a new process
//! STATE/synced                       how far the journal is durable ([`super::synced_point`])
//! STATE/followed                     exists if the newest journals were fetched from another writer
//! STATE/names/                       the namespace store
//! STATE/datafiles/{id:016x}.{data|meta}.{open|sealed|pushed}   (+ `.crc` of data files, written at seal)
//! STATE/datafiles/{id:016x}.meta.pushed.part    a meta datafile that is being fetched, or a staged checkpoint
//! STATE/checkpoint                   describes the staged checkpoint ([`crate::push`])
//! STATE/headers                      headers of stored objects ([`super::saved_headers`])
//! STATE/parity/{id:016x}             repairs one damaged page of a datafile that is not pushed
//! STATE/pins                         the pinned paths
//! STATE/pushing/                     where unfinished pushes store shards ([`crate::push`])
//! STATE/read-cache/                  what was fetched from the backends
//! STATE/read-cache-generation        what the datafile ids of older versions meant at the last contact with metad
//! STATE/received/                    data that a follower has from the tail of the writer
//! STATE/spool/                       objects that are being pushed, unlinked as soon as they are created
//! STATE/aside/epoch-{epoch}/         what a fenced writer had not pushed ([`super::fenced_data`])
//! STATE/exported/epoch-{epoch}       the datafiles of that epoch whose changes `cache export` has copied
//! STATE/stranded                     exists if metad may have a report about this directory ([`crate::stranded`])
//! ```
//!
//! The last suffix is the [`Stage`] of the datafile. The push queue is derived from the stages at every start, so the
//! queue survives a restart.

use qsfs_zstor::id::{DatafileId, Stream};
use std::path::{Path, PathBuf};

/// The end of the name of a meta datafile that is not ready for use.
pub(crate) const PART_SUFFIX: &str = ".part";

/// Stage of a local datafile on its way to the backends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Stage {
    /// The datafile is being appended to, or is closed and waits for the sealer.
    Open,
    /// Immutable and durable, but not committed.
    Sealed,
    /// Committed: its shards are durable.
    Pushed,
}

impl Stage {
    const fn suffix(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Sealed => "sealed",
            Self::Pushed => "pushed",
        }
    }
}

/// The parsed name of a local datafile.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DatafileName {
    /// Id of the datafile.
    pub id: DatafileId,
    /// Whether the datafile holds file contents or the journal.
    pub stream: Stream,
    /// How far the datafile is on its way to the backends.
    pub stage: Stage,
}

impl DatafileName {
    /// File name inside `datafiles/`.
    pub fn file_name(&self) -> String {
        let stream = stream_word(self.stream);
        format!("{:016x}.{stream}.{}", self.id.0, self.stage.suffix())
    }

    /// Parses a [`Self::file_name`]; `None` for all other files.
    pub fn parse(name: &str) -> Option<Self> {
        let mut parts = name.split('.');
        let digits = parts.next().filter(|digits| digits.len() == 16)?;
        let id = DatafileId(u64::from_str_radix(digits, 16).ok()?);
        let stream = match parts.next()? {
            "data" => Stream::Data,
            "meta" => Stream::Meta,
            _ => return None,
        };
        let stage = match parts.next()? {
            "open" => Stage::Open,
            "sealed" => Stage::Sealed,
            "pushed" => Stage::Pushed,
            _ => return None,
        };
        let parsed = Self { id, stream, stage };
        (parts.next().is_none() && parsed.file_name() == name).then_some(parsed)
    }
}

/// Returns the word for a stream in file names: `data` or `meta`.
pub const fn stream_word(stream: Stream) -> &'static str {
    match stream {
        Stream::Data => "data",
        Stream::Meta => "meta",
    }
}

/// The paths of one state directory.
#[derive(Debug, Clone)]
pub struct StateDir {
    root: PathBuf,
}

impl StateDir {
    /// The state directory at `root`. Creates nothing.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
    }

    /// The directory itself.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Lock file of the running mount.
    pub fn lock(&self) -> PathBuf {
        self.root.join("lock")
    }

    /// The client, cluster and volume that the directory belongs to.
    pub fn client_file(&self) -> PathBuf {
        self.root.join("client.toml")
    }

    /// Path of the recovery kit, which holds the volume's key.
    pub fn kit(&self) -> PathBuf {
        self.root.join("volume.kit")
    }

    /// The queue of a shared mount with write-behind.
    pub(crate) fn write_behind(&self) -> PathBuf {
        self.root.join("write-behind")
    }

    /// The saved headers of objects.
    pub(crate) fn headers(&self) -> PathBuf {
        self.root.join("headers")
    }

    /// The list of the pinned paths.
    pub(crate) fn pins(&self) -> PathBuf {
        self.root().join("pins")
    }

    /// The directory of the read cache.
    pub(crate) fn read_cache(&self) -> PathBuf {
        self.root.join("read-cache")
    }

    /// The file that tells an offline start which entries of the read cache are valid.
    pub(crate) fn read_cache_generation(&self) -> PathBuf {
        self.root.join("read-cache-generation")
    }

    /// Control socket of the running mount.
    pub fn control_socket(&self) -> PathBuf {
        self.root.join("control.sock")
    }

    /// The socket on which the running mount passes itself to a new process.
    pub fn replace_socket(&self) -> PathBuf {
        self.root.join("replace.sock")
    }

    /// The synced point: how far the journal is durable.
    pub fn synced_point(&self) -> PathBuf {
        self.root.join("synced")
    }

    /// Path of a marker that exists if the newest journals were fetched from another writer.
    pub(crate) fn followed(&self) -> PathBuf {
        self.root.join("followed")
    }

    /// Exists while the journals may have a gap, so that each start reads all of them.
    pub(crate) fn gap(&self) -> PathBuf {
        self.root.join("gap")
    }

    /// Directory of the namespace store.
    pub fn names(&self) -> PathBuf {
        self.root.join("names")
    }

    /// Directory of a second namespace store, while a running mount rebuilds the first.
    pub(crate) fn rebuilt_names(&self) -> PathBuf {
        self.root.join("names.rebuilt")
    }

    /// Directory of the local datafiles.
    pub fn datafiles(&self) -> PathBuf {
        self.root.join("datafiles")
    }

    /// Data that a follower has from the tail of the writer.
    pub fn received(&self) -> PathBuf {
        self.root.join("received")
    }

    /// Notes about unfinished pushes.
    pub fn pushing(&self) -> PathBuf {
        self.root.join("pushing")
    }

    /// Spool files of pushes in progress, unlinked as soon as they are created.
    pub fn spool(&self) -> PathBuf {
        self.root.join("spool")
    }

    /// Datafiles that were never pushed and are not part of the volume any more.
    pub fn aside(&self) -> PathBuf {
        self.root.join("aside")
    }

    /// Path of a directory that has a file for each epoch whose unpushed changes were exported.
    #[doc(hidden)]
    pub fn exported(&self) -> PathBuf {
        self.root.join("exported")
    }

    /// Path of a marker that exists if metad may have a report of changes that only this state directory holds.
    pub(crate) fn stranded(&self) -> PathBuf {
        self.root.join("stranded")
    }

    /// Path of a datafile.
    pub fn datafile(&self, name: DatafileName) -> PathBuf {
        self.datafiles().join(name.file_name())
    }

    /// Path of a meta datafile until it is both complete and committed.
    pub(crate) fn part(&self, id: DatafileId) -> PathBuf {
        let name = DatafileName {
            id,
            stream: Stream::Meta,
            stage: Stage::Pushed,
        };
        self.datafiles().join(name.file_name() + PART_SUFFIX)
    }

    /// The note about the staged checkpoint.
    pub(crate) fn staged_checkpoint(&self) -> PathBuf {
        self.root.join("checkpoint")
    }

    /// The directory with the parity of the unpushed datafiles.
    pub(crate) fn parities(&self) -> PathBuf {
        self.root.join("parity")
    }

    /// The parity of an unpushed datafile.
    pub(crate) fn parity(&self, id: DatafileId) -> PathBuf {
        self.parities().join(format!("{:016x}", id.0))
    }

    /// Page checksums of a data datafile.
    pub fn page_sums(&self, id: DatafileId) -> PathBuf {
        self.datafiles().join(format!("{:016x}.data.crc", id.0))
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;

    #[test]
    fn names_parse_what_they_print_and_refuse_strangers() {
        for stream in [Stream::Data, Stream::Meta] {
            for stage in [Stage::Open, Stage::Sealed, Stage::Pushed] {
                let id = DatafileId(0x1234);
                let name = DatafileName { id, stream, stage };
                assert_eq!(DatafileName::parse(&name.file_name()).unwrap(), name);
            }
        }
        for stranger in [
            "",
            "0000000000001234.data.crc",
            "1234.data.open",
            "0000000000001234.data.open.tmp",
            "000000000000123G.data.open",
            "000000000000ABCD.data.open",
            "+000000000001234.data.open",
        ] {
            assert_eq!(DatafileName::parse(stranger), None, "{stranger}");
        }
    }
}
