//! Reads the copies of a tail on a backend's disk without changing them, also while an agent uses them.

use super::elsewhere::read_elsewhere;
use super::parse_name;
use super::segment_files::header;
use qsfs_disk::datafile::{Datafile, DatafileError, DatafileReader};
use qsfs_disk::internal::OpenFiles;
use qsfs_disk::media::{DiskMedia, Media};
use qsfs_types::api::SegmentId;
use qsfs_zstor::id::VolumeId;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

/// One file of one copy of a segment.
#[derive(Debug)]
pub struct StoredTailFile {
    /// The segment that the file belongs to.
    pub segment: SegmentId,
    /// The number of the entry in its first frame.
    pub first: u64,
    /// Reads the entries that the file had when it was opened, even if the agent removes it. `None` if the file cannot
    /// be read.
    pub reader: Option<DatafileReader>,
}

/// Opens a file without a scan, which ends at an unreadable sector.
fn open_damaged(
    media: &Arc<dyn Media>,
    path: &Path,
    first: u64,
) -> Result<DatafileReader, DatafileError> {
    let id = Datafile::identify(media, path, header(first))?;
    let files = OpenFiles::new(Arc::clone(media), 1);
    let reader = DatafileReader::on_demand(&files, path, header(first), id);
    reader.keep_open()?;
    Ok(reader)
}

impl StoredTailFile {
    /// Opens all files of a volume's tail in the directory of a [`super::ReplicaStore`], and in the further directories
    /// that it names. Fails if the first directory exists but cannot be listed.
    pub fn open_all(dir: &Path, volume: VolumeId) -> io::Result<Vec<Self>> {
        let mut files = Self::open_in(dir, volume)?;
        for other in read_elsewhere(dir).unwrap_or_default() {
            files.extend(Self::open_in(&other, volume).unwrap_or_default());
        }
        Ok(files)
    }

    fn open_in(dir: &Path, volume: VolumeId) -> io::Result<Vec<Self>> {
        let media: Arc<dyn Media> = Arc::new(DiskMedia);
        let mut files = Vec::new();
        let list = |dir: &Path| match media.list(dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            listed => listed,
        };
        for name in list(dir)? {
            let Some((_, segment)) = parse_name(&name).filter(|(of, _)| *of == volume) else {
                continue;
            };
            let dir = dir.join(name);
            let Ok(names) = list(&dir) else {
                files.push(Self {
                    segment,
                    first: 0,
                    reader: None,
                });
                continue;
            };
            for name in names {
                let Ok(first) = u64::from_str_radix(&name, 16) else {
                    continue;
                };
                let path = dir.join(name);
                let opened = Datafile::inspect(&media, &path, header(first), &mut |_| {});
                let reader = match opened {
                    Ok((reader, _)) => Some(reader),
                    Err(DatafileError::NoHeader {
                        never_born: true, ..
                    }) => continue,
                    // The agent has removed the file, because its entries are committed.
                    Err(DatafileError::Io { source, .. })
                        if source.kind() == ErrorKind::NotFound =>
                    {
                        continue;
                    }
                    Err(_) => open_damaged(&media, &path, first).ok(),
                };
                files.push(Self {
                    segment,
                    first,
                    reader,
                });
            }
        }
        Ok(files)
    }
}
