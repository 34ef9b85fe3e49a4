//! What S3 knows of an object besides its bytes. It is stored as JSON in extended attributes of the file.

use crate::checksum::ObjectChecksum;
use crate::protocol::headers::header;
use crate::protocol::url::Query;
use http::HeaderMap;
use qsfs_fs::filesystem::{FileSystem, FsError};
use qsfs_fs::internal::{OBJECT_XATTR, SETTER_XATTR};
use qsfs_fs::namespace::{Attributes, Ino, Time};
use s3s::dto::{ETag, Timestamp};
use s3s::{S3Result, s3_error};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

pub(crate) const TAGS_XATTR: &str = "user.qsfs.s3.tags";

/// The standard headers that are stored with an object.
pub(crate) const CONTENT_HEADERS: [&str; 6] = [
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-type",
    "expires",
];
/// All data of a volume is encrypted with AES-256, so a client may ask for that.
pub(crate) const ENCRYPTION_HEADER: &str = "x-amz-server-side-encryption";
/// The type of an upload that names none, as at AWS. A type that followed from the key would let visitors upload web
/// pages.
const UPLOAD_TYPE: &str = "binary/octet-stream";
const USER_PREFIX: &str = "x-amz-meta-";
/// The limit on the names and values of the user metadata of an object. AWS allows 2 KiB.
const USER_BYTES_MAX: usize = 8 << 10;
pub(crate) const OBJECT_TAGS_MAX: usize = 10;
const TAG_KEY_CHARS_MAX: usize = 128;
const TAG_VALUE_CHARS_MAX: usize = 256;
/// The end of the year 9999, after which HTTP has no dates.
const SECONDS_MAX: i64 = 253_402_300_799;
/// The MD5 of no bytes.
const EMPTY_ETAG: &str = "d41d8cd98f00b204e9800998ecf8427e";

/// Headers or tags, by their names.
pub(crate) type TextMap = BTreeMap<String, String>;

/// The metadata of an object. It counts only while the file still has `size` and `mtime`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ObjectMetadata {
    pub(crate) size: u64,
    pub(crate) mtime: Time,
    pub(crate) etag: String,
    #[serde(default, skip_serializing_if = "TextMap::is_empty")]
    pub(crate) headers: TextMap,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) checksum: Option<ObjectChecksum>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) upload: Option<CompletedUpload>,
    /// Whether the directories that were made for the object are marked. Version 0.7.0 has marked none.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) marked: bool,
}

/// What an object has besides its bytes and its metadata, and can change by itself.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct ObjectSettings {
    pub(crate) tags: TextMap,
    #[serde(default)]
    pub(crate) is_public: bool,
}

/// The multipart upload from which an object was made.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct CompletedUpload {
    pub(crate) id: String,
    /// Each run of parts of one size, as their number and that size. It is empty if there are too many runs.
    pub(crate) parts: Vec<(u16, u64)>,
}

impl CompletedUpload {
    pub(crate) fn part_sizes(&self) -> Vec<u64> {
        let runs = self
            .parts
            .iter()
            .flat_map(|(count, bytes)| std::iter::repeat_n(*bytes, usize::from(*count)));
        runs.take(crate::store::uploads::PARTS_MAX).collect()
    }
}

/// A file or a directory, seen as an object.
#[derive(Debug, Clone)]
pub(crate) struct StoredObject {
    pub(crate) file: Attributes,
    pub(crate) metadata: ObjectMetadata,
    /// Whether a gateway has put the object, and its bytes have not changed since.
    pub(crate) is_as_put: bool,
}

impl StoredObject {
    /// Returns the content type that the object has unless one is stored with it. Only the type of a file that a mount
    /// has written follows from its name.
    pub(crate) fn default_type(&self, key: &str) -> &'static str {
        let of_name = mime_guess::from_path(key).first_raw();
        of_name.filter(|_| !self.is_as_put).unwrap_or(UPLOAD_TYPE)
    }

    /// Returns `None` if this inode is no object. A directory is an object if it was put as one, or if it is empty.
    pub(crate) fn read(filesystem: &FileSystem, file: Attributes) -> Result<Option<Self>, FsError> {
        let is_file = match file.kind() {
            libc::S_IFREG => true,
            libc::S_IFDIR => false,
            _ => return Ok(None),
        };
        let stored: Option<ObjectMetadata> = read_xattr(filesystem, file.ino, OBJECT_XATTR)?;
        let stored = stored.filter(|stored| match is_file {
            true => (stored.size, stored.mtime) == (file.size, file.mtime),
            false => stored.size == 0,
        });
        let setter: Option<u32> = match stored {
            Some(_) => read_xattr(filesystem, file.ino, SETTER_XATTR)?,
            None if is_file
                || filesystem
                    .namespace()
                    .entries_by_name(file.ino, b"", 1)?
                    .is_empty() =>
            {
                None
            }
            None => return Ok(None),
        };
        let is_as_put =
            setter.is_none() && stored.as_ref().is_some_and(ObjectMetadata::is_well_formed);
        let metadata = match stored {
            Some(stored) if is_as_put => stored,
            // Root's copy of an object keeps its headers. Nothing shows that it has the same bytes.
            stored => ObjectMetadata {
                size: if is_file { file.size } else { 0 },
                mtime: file.mtime,
                // Clients take an ETag with a dash for that of a multipart upload, and do not compare it with an MD5.
                etag: if is_file {
                    version_tag(&file, 0..file.size) + "-1"
                } else {
                    EMPTY_ETAG.to_owned()
                },
                headers: stored
                    .filter(|_| setter == Some(0))
                    .unwrap_or_default()
                    .headers,
                ..ObjectMetadata::default()
            },
        };
        Ok(Some(Self {
            file,
            metadata,
            is_as_put,
        }))
    }
}

/// Returns a text that looks like an MD5, and identifies this range of this version of a file. Programs can set the
/// mtime back, but not the ctime.
pub(crate) fn version_tag(file: &Attributes, range: std::ops::Range<u64>) -> String {
    let times =
        [file.mtime, file.ctime].map(|time| [time.seconds.cast_unsigned(), time.nanos.into()]);
    let numbers = [
        [file.ino.0, file.size],
        times[0],
        times[1],
        [range.start, range.end],
    ];
    let bytes = numbers.map(|pair| pair.map(u64::to_le_bytes));
    blake3::hash(bytes.as_flattened().as_flattened()).to_hex()[..32].to_owned()
}

impl ObjectMetadata {
    /// Version 0.7.0 has not recorded who set the attribute, and s3s puts an ETag into XML as it is.
    fn is_well_formed(&self) -> bool {
        let (hash, parts) = self.etag.split_once('-').unwrap_or((&self.etag, "1"));
        hash.len() == EMPTY_ETAG.len()
            && hash.bytes().all(|byte| byte.is_ascii_hexdigit())
            && parts.parse::<u16>().is_ok()
    }

    pub(crate) fn e_tag(&self) -> ETag {
        ETag::Strong(self.etag.clone())
    }

    pub(crate) fn last_modified(&self) -> Timestamp {
        timestamp(self.mtime)
    }
}

/// Returns the time in whole seconds, so that listings and headers agree.
pub(crate) fn timestamp(time: Time) -> Timestamp {
    (UNIX_EPOCH + Duration::from_secs(time.seconds.clamp(0, SECONDS_MAX).cast_unsigned())).into()
}

/// Reads an attribute with JSON. Mounts can write anything there, so other contents count as absent.
pub(crate) fn read_xattr<T: DeserializeOwned>(
    filesystem: &FileSystem,
    ino: Ino,
    name: &str,
) -> Result<Option<T>, FsError> {
    let value = filesystem.namespace().xattr(ino, name.as_bytes())?;
    Ok(value.and_then(|value| serde_json::from_slice(&value).ok()))
}

/// Returns the name and the value of an attribute with JSON.
pub(crate) fn xattr(name: &str, value: &impl Serialize) -> (Vec<u8>, Vec<u8>) {
    (
        name.into(),
        serde_json::to_vec(value).expect("the keys of all maps are texts"),
    )
}

pub(crate) fn is_stored_header(name: &str) -> bool {
    CONTENT_HEADERS.contains(&name)
        || name == "x-amz-website-redirect-location"
        || name.starts_with(USER_PREFIX)
}

/// Returns the headers of a request that are stored with its object.
pub(crate) fn stored_headers(headers: &HeaderMap) -> S3Result<TextMap> {
    let names = headers
        .keys()
        .map(|name| name.as_str())
        .filter(|name| is_stored_header(name));
    let mut stored: TextMap = names
        .filter_map(|name| Some((name.to_owned(), header(headers, name)?.to_owned())))
        .filter(|(name, value)| !value.is_empty() || name.starts_with(USER_PREFIX))
        .collect();
    // `aws-chunked` describes the request, not the object.
    if let Some((name, encodings)) = stored.remove_entry("content-encoding") {
        let own: Vec<_> = encodings
            .split(',')
            .filter(|encoding| encoding.trim() != "aws-chunked")
            .collect();
        stored.extend((!own.is_empty()).then(|| (name, own.join(",").trim().to_owned())));
    }
    // The type is stored, so that root's copy of the file has it too.
    stored
        .entry("content-type".to_owned())
        .or_insert_with(|| UPLOAD_TYPE.to_owned());
    let user_bytes = stored
        .iter()
        .filter_map(|(name, value)| Some(name.strip_prefix(USER_PREFIX)?.len() + value.len()));
    if user_bytes.sum::<usize>() > USER_BYTES_MAX {
        return Err(s3_error!(
            MetadataTooLarge,
            "The user metadata can have at most {} bytes.",
            USER_BYTES_MAX
        ));
    }
    Ok(stored)
}

pub(crate) fn checked_tags(pairs: Vec<(String, String)>, count_max: usize) -> S3Result<TextMap> {
    let count = pairs.len();
    let fits = |(key, value): &(String, String)| {
        (1..=TAG_KEY_CHARS_MAX).contains(&key.chars().count())
            && value.chars().count() <= TAG_VALUE_CHARS_MAX
    };
    let tags: TextMap = pairs.into_iter().filter(fits).collect();
    if tags.len() < count || count > count_max {
        return Err(s3_error!(
            InvalidTag,
            "There can be {} tags, with different keys of 1 to {} characters and values of at most {}.",
            count_max,
            TAG_KEY_CHARS_MAX,
            TAG_VALUE_CHARS_MAX
        ));
    }
    Ok(tags)
}

/// Returns the tags that a request gives its new object.
pub(crate) fn request_tags(headers: &HeaderMap) -> S3Result<TextMap> {
    checked_tags(
        Query::parse(header(headers, "x-amz-tagging")).0,
        OBJECT_TAGS_MAX,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_metadata_keeps_its_format() {
        let stored = concat!(
            r#"{"size":7,"mtime":{"seconds":5,"nanos":6},"etag":"ab-3","headers":{"content-type":"text/plain"},"#,
            r#""checksum":{"kind":"crc64nvme","value":"AA=="},"upload":{"id":"01","parts":[[2,3],[1,1]]}}"#
        );
        let metadata: ObjectMetadata = serde_json::from_str(stored).expect("the format is known");
        assert_eq!(xattr(OBJECT_XATTR, &metadata).1, stored.as_bytes());
        assert_eq!(
            metadata.upload.map(|upload| upload.part_sizes()),
            Some(vec![3, 3, 1])
        );
    }
}
