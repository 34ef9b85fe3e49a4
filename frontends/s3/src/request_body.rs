//! Reads the body of a request, and verifies its length, its signatures and its checksums.

use crate::checksum::{ChecksumKind, ObjectChecksum, RunningChecksum};
use crate::error::custom;
use crate::metadata::ObjectMetadata;
use crate::protocol::chunks::ChunkDecoder;
use crate::protocol::headers::header;
use crate::protocol::signature::ChunkSignatures;
use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use data_encoding::{BASE64, HEXLOWER, HEXLOWER_PERMISSIVE};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use http::{HeaderMap, StatusCode};
use http_body::Body as _;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use s3s::crypto::{Checksum, Md5};
use s3s::{S3Result, s3_error};
use std::ops::RangeInclusive;
use std::time::Duration;

/// A connection ends if the client neither sends nor takes a byte for this long.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(120);

pub(crate) type Packets = BoxStream<'static, S3Result<Bytes>>;

enum BodyEncoding {
    Plain,
    /// With the hash so far, and the one that was signed.
    Hashed(Context, Vec<u8>),
    /// With the rest of the last packet.
    Chunked(Box<ChunkDecoder>, Bytes),
}

/// A body of which nothing is read yet.
pub(crate) struct RequestBody {
    packets: Packets,
    encoding: BodyEncoding,
    /// The lengths that the data may have.
    pub(crate) lengths: RangeInclusive<u64>,
}

/// A body, with what is known of its bytes so far.
pub(crate) struct BodyReader {
    body: RequestBody,
    pub(crate) bytes: u64,
    md5: Md5,
    checksum: Option<(ChecksumKind, Box<dyn RunningChecksum>)>,
}

pub(crate) fn packets(body: Incoming) -> Packets {
    let packets =
        stream::try_unfold(
            body.into_data_stream(),
            async |mut body| match tokio::time::timeout(SILENCE_MAX, body.try_next()).await {
                Ok(Ok(packet)) => Ok(packet.map(|packet| (packet, body))),
                Ok(Err(error)) => Err(s3_error!(
                    IncompleteBody,
                    "The body of the request cannot be read: {}",
                    error
                )),
                Err(_) => Err(s3_error!(
                    RequestTimeout,
                    "The client has sent nothing for {:?}.",
                    SILENCE_MAX
                )),
            },
        );
    packets.boxed()
}

impl RequestBody {
    pub(crate) fn plain(packets: Packets, lengths: RangeInclusive<u64>) -> Self {
        Self {
            packets,
            encoding: BodyEncoding::Plain,
            lengths,
        }
    }

    pub(crate) fn new(
        body: Incoming,
        headers: &HeaderMap,
        signatures: Option<ChunkSignatures>,
    ) -> S3Result<Self> {
        let chunked = |signatures| {
            BodyEncoding::Chunked(Box::new(ChunkDecoder::new(signatures)), Bytes::new())
        };
        let encoding = match header(headers, "x-amz-content-sha256").unwrap_or("UNSIGNED-PAYLOAD") {
            "UNSIGNED-PAYLOAD" => BodyEncoding::Plain,
            "STREAMING-UNSIGNED-PAYLOAD-TRAILER" => chunked(None),
            "STREAMING-AWS4-HMAC-SHA256-PAYLOAD" | "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER"
                if signatures.is_some() =>
            {
                chunked(signatures)
            }
            text if let Ok(hash) = HEXLOWER_PERMISSIVE.decode(text.as_bytes()) => {
                BodyEncoding::Hashed(Context::new(&SHA256), hash)
            }
            _ => {
                return Err(s3_error!(
                    InvalidArgument,
                    "The value of x-amz-content-sha256 is not known."
                ));
            }
        };
        let length = match encoding {
            BodyEncoding::Chunked(..) => {
                header(headers, "x-amz-decoded-content-length").and_then(|text| text.parse().ok())
            }
            _ => body.size_hint().exact(),
        };
        Ok(Self {
            packets: packets(body),
            encoding,
            lengths: length.map_or(0..=u64::MAX, |length| length..=length),
        })
    }

    /// Begins to read the body, and to compute a checksum of this kind.
    pub(crate) fn reader(self, kind: Option<ChecksumKind>) -> BodyReader {
        BodyReader {
            body: self,
            bytes: 0,
            md5: Md5::new(),
            checksum: kind.map(|kind| (kind, kind.begin())),
        }
    }

    async fn next(&mut self) -> S3Result<Option<Bytes>> {
        loop {
            if let BodyEncoding::Chunked(decoder, rest) = &mut self.encoding
                && let Some(data) = decoder.decode(rest)?
            {
                return Ok(Some(data));
            }
            let Some(packet) = self.packets.try_next().await? else {
                return Ok(None);
            };
            match &mut self.encoding {
                BodyEncoding::Plain => return Ok(Some(packet)),
                BodyEncoding::Hashed(hash, _) => {
                    hash.update(&packet);
                    return Ok(Some(packet));
                }
                BodyEncoding::Chunked(_, rest) => *rest = packet,
            }
        }
    }

    /// Returns the trailers.
    fn finish(self) -> S3Result<HeaderMap> {
        match self.encoding {
            BodyEncoding::Plain => Ok(HeaderMap::new()),
            BodyEncoding::Hashed(hash, signed) => match hash.finish().as_ref() == signed {
                true => Ok(HeaderMap::new()),
                false => Err(custom(
                    StatusCode::BAD_REQUEST,
                    "XAmzContentSHA256Mismatch",
                    "The body does not have the signed SHA-256.",
                )),
            },
            BodyEncoding::Chunked(mut decoder, _) => decoder.finish(),
        }
    }
}

impl BodyReader {
    /// Returns the next bytes. They must have no effect until [`Self::verify`] has succeeded.
    pub(crate) async fn next(&mut self) -> S3Result<Option<Bytes>> {
        let chunk = self.body.next().await?;
        let data = chunk.as_deref().unwrap_or_default();
        self.bytes += data.len() as u64;
        let (least, most) = self.body.lengths.clone().into_inner();
        if self.bytes > most {
            return Err(s3_error!(
                EntityTooLarge,
                "The data can have at most {} bytes.",
                most
            ));
        }
        if chunk.is_none() && self.bytes < least {
            return Err(s3_error!(
                EntityTooSmall,
                "The data must have at least {} bytes.",
                least
            ));
        }
        self.md5.update(data);
        if let Some((_, running)) = &mut self.checksum {
            running.add(data);
        }
        Ok(chunk)
    }

    /// Reads all bytes, which are expected to be this many.
    pub(crate) async fn collect(&mut self, bytes: usize) -> S3Result<Vec<u8>> {
        let mut data = Vec::with_capacity(bytes);
        while let Some(chunk) = self.next().await? {
            data.extend_from_slice(&chunk);
        }
        Ok(data)
    }

    /// Must be called after the last byte. Returns the size, the ETag and the checksum.
    pub(crate) fn verify(self, headers: &HeaderMap) -> S3Result<ObjectMetadata> {
        let trailers = self.body.finish()?;
        crate::guard::check_headers(&trailers)?;
        let md5 = self.md5.finalize();
        match headers
            .get("content-md5")
            .map(|value| BASE64.decode(value.as_bytes()))
        {
            None => {}
            Some(Ok(sent)) if sent == md5 => {}
            Some(Ok(sent)) if sent.len() == md5.len() => {
                return Err(s3_error!(
                    BadDigest,
                    "The Content-MD5 of the request does not match the data."
                ));
            }
            Some(_) => {
                return Err(s3_error!(
                    InvalidDigest,
                    "Content-MD5 must be 16 bytes in base64."
                ));
            }
        }
        let checksum = self.checksum.map(|(kind, running)| ObjectChecksum {
            kind,
            value: running.into_base64(),
        });
        if let Some(checksum) = &checksum {
            checksum.verify(headers)?;
            if !checksum.verify(&trailers)? && headers.contains_key("x-amz-trailer") {
                return Err(s3_error!(
                    IncompleteBody,
                    "The announced trailer with the checksum is missing."
                ));
            }
        }
        let kind = checksum.as_ref().map(|checksum| checksum.kind);
        if ChecksumKind::of_request(&trailers)?.is_some_and(|sent| Some(sent) != kind) {
            return Err(s3_error!(
                InvalidRequest,
                "A checksum in a trailer must be announced by x-amz-trailer."
            ));
        }
        Ok(ObjectMetadata {
            size: self.bytes,
            etag: HEXLOWER.encode(&md5),
            checksum,
            ..ObjectMetadata::default()
        })
    }
}
