//! The checksums that clients send with an upload, and get back with a download.

use crate::error::not_offered;
use crate::protocol::headers::header;
use crc_fast::CrcAlgorithm;
use data_encoding::BASE64;
use http::HeaderMap;
use s3s::crypto::{Checksum, Crc32, Crc32c, Crc64Nvme, Sha1, Sha256};
use s3s::dto::ChecksumType;
use s3s::{S3Result, s3_error};
use serde::{Deserialize, Serialize};

const HEADER_PREFIX: &str = "x-amz-checksum-";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ChecksumKind {
    Crc32,
    Crc32c,
    Crc64Nvme,
    Sha1,
    Sha256,
}

/// A checksum in base64. A checksum over the checksums of parts ends with a dash and the number of parts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ObjectChecksum {
    pub(crate) kind: ChecksumKind,
    pub(crate) value: String,
}

/// Returns the field for a kind of checksum. Many types of s3s have these five fields, but no trait in common.
macro_rules! checksum_field {
    ($fields:expr, $kind:expr) => {
        match $kind {
            $crate::checksum::ChecksumKind::Crc32 => &mut $fields.checksum_crc32,
            $crate::checksum::ChecksumKind::Crc32c => &mut $fields.checksum_crc32c,
            $crate::checksum::ChecksumKind::Crc64Nvme => &mut $fields.checksum_crc64nvme,
            $crate::checksum::ChecksumKind::Sha1 => &mut $fields.checksum_sha1,
            $crate::checksum::ChecksumKind::Sha256 => &mut $fields.checksum_sha256,
        }
    };
}

/// Returns the default value of such a type, with an optional [`ObjectChecksum`] in its field.
macro_rules! with_checksum {
    ($type:ty, $checksum:expr) => {{
        let mut fields = <$type>::default();
        if let Some(checksum) = &$checksum {
            *$crate::checksum::checksum_field!(fields, checksum.kind) =
                Some(checksum.value.clone());
        }
        fields
    }};
}

pub(crate) use {checksum_field, with_checksum};

/// The trait of s3s in a form that can be boxed.
pub(crate) trait RunningChecksum: Send {
    fn add(&mut self, data: &[u8]);
    fn into_base64(self: Box<Self>) -> String;
}

impl<C: Checksum + Send> RunningChecksum for C {
    fn add(&mut self, data: &[u8]) {
        self.update(data);
    }

    fn into_base64(self: Box<Self>) -> String {
        BASE64.encode(self.finalize().as_ref())
    }
}

impl ChecksumKind {
    pub(crate) const ALL: [Self; 5] = [
        Self::Crc32,
        Self::Crc32c,
        Self::Crc64Nvme,
        Self::Sha1,
        Self::Sha256,
    ];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Crc32 => "CRC32",
            Self::Crc32c => "CRC32C",
            Self::Crc64Nvme => "CRC64NVME",
            Self::Sha1 => "SHA1",
            Self::Sha256 => "SHA256",
        }
    }

    pub(crate) fn header_name(self) -> String {
        [HEADER_PREFIX, self.name()].concat().to_lowercase()
    }

    /// Returns the kind that a request sends in a header, announces as a trailer, or asks for.
    pub(crate) fn of_request(headers: &HeaderMap) -> S3Result<Option<Self>> {
        let sent = headers
            .keys()
            .map(|name| name.as_str())
            .chain(header(headers, "x-amz-trailer"));
        let sent = sent.filter_map(|name| name.strip_prefix(HEADER_PREFIX));
        let sent = sent.filter(|name| !["algorithm", "type", "mode"].contains(name));
        let mut found = None;
        for name in sent.chain(header(headers, "x-amz-checksum-algorithm")) {
            let kind = Self::ALL
                .into_iter()
                .find(|kind| kind.name().eq_ignore_ascii_case(name));
            let kind = kind.ok_or_else(|| not_offered(format_args!("the checksum {name}")))?;
            if *found.get_or_insert(kind) != kind {
                return Err(s3_error!(
                    InvalidRequest,
                    "A request can have only one kind of checksum."
                ));
            }
        }
        Ok(found)
    }

    pub(crate) fn begin(self) -> Box<dyn RunningChecksum> {
        match self {
            Self::Crc32 => Box::new(Crc32::new()),
            Self::Crc32c => Box::new(Crc32c::new()),
            Self::Crc64Nvme => Box::new(Crc64Nvme::new()),
            Self::Sha1 => Box::new(Sha1::new()),
            Self::Sha256 => Box::new(Sha256::new()),
        }
    }

    /// Returns the algorithm and its width in bytes if this is a CRC. Only a CRC can be joined from those of parts.
    pub(crate) const fn crc(self) -> Option<(CrcAlgorithm, usize)> {
        match self {
            Self::Crc32 => Some((CrcAlgorithm::Crc32IsoHdlc, 4)),
            Self::Crc32c => Some((CrcAlgorithm::Crc32Iscsi, 4)),
            Self::Crc64Nvme => Some((CrcAlgorithm::Crc64Nvme, 8)),
            Self::Sha1 | Self::Sha256 => None,
        }
    }

    /// Returns the checksum of an object from the checksums and sizes of its parts, if all parts have one of this kind.
    pub(crate) fn join<'a>(
        self,
        is_composite: bool,
        parts: impl Iterator<Item = (Option<&'a ObjectChecksum>, u64)>,
    ) -> Option<ObjectChecksum> {
        let parts = parts.map(|(checksum, bytes)| {
            let checksum = checksum.filter(|checksum| checksum.kind == self)?;
            Some((BASE64.decode(checksum.value.as_bytes()).ok()?, bytes))
        });
        let parts: Vec<_> = parts.collect::<Option<_>>()?;
        let value = if is_composite {
            let mut running = self.begin();
            parts.iter().for_each(|(checksum, _)| running.add(checksum));
            format!("{}-{}", running.into_base64(), parts.len())
        } else {
            let (algorithm, width) = self.crc()?;
            let whole = parts.iter().filter(|(_, bytes)| *bytes > 0).fold(
                0,
                |before, (checksum, bytes)| {
                    let next = checksum
                        .iter()
                        .fold(0, |number, byte| number << 8 | u64::from(*byte));
                    crc_fast::checksum_combine(algorithm, before, next, *bytes)
                },
            );
            BASE64.encode(&whole.to_be_bytes()[8 - width..])
        };
        Some(ObjectChecksum { kind: self, value })
    }
}

pub(crate) fn checksum_type(is_composite: bool) -> ChecksumType {
    ChecksumType::from_static(if is_composite {
        ChecksumType::COMPOSITE
    } else {
        ChecksumType::FULL_OBJECT
    })
}

impl ObjectChecksum {
    pub(crate) fn is_composite(&self) -> bool {
        self.value.contains('-')
    }

    pub(crate) fn checksum_type(&self) -> ChecksumType {
        checksum_type(self.is_composite())
    }

    /// Fails if the headers have another value for this checksum. Returns whether they have a value.
    pub(crate) fn verify(&self, headers: &HeaderMap) -> S3Result<bool> {
        match headers.get(self.kind.header_name()) {
            // Clients may leave out the number of parts.
            Some(sent)
                if *sent == self.value
                    || self
                        .value
                        .split_once('-')
                        .is_some_and(|(value, _)| sent == value) =>
            {
                Ok(true)
            }
            Some(_) => Err(s3_error!(
                BadDigest,
                "The {} of the request does not match the data.",
                self.kind.name()
            )),
            None => Ok(false),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn the_joined_crc_of_parts_is_the_crc_of_the_whole(parts in any::<[Vec<u8>; 3]>(), index in 0..3_usize) {
            let kind = ChecksumKind::ALL[index];
            let of = |data: &Vec<u8>| {
                let mut running = kind.begin();
                running.add(data);
                ObjectChecksum { kind, value: running.into_base64() }
            };
            let checksums = parts.each_ref().map(of);
            let sizes = parts.iter().map(|part| part.len() as u64);
            prop_assert_eq!(kind.join(false, checksums.iter().map(Some).zip(sizes)), Some(of(&parts.concat())));
        }
    }
}
