//! Limits the time and the memory that the body of a request can take.
//!
//! s3s holds each chunk of an `aws-chunked` body in memory, and some SDKs send a whole object as one chunk. So chunks
//! without a signature are split here, and the size of signed chunks is limited.

use crate::metadata::header;
use bytes::Bytes;
use futures::{TryStreamExt, stream};
use http::HeaderMap;
use http_body::{Body as _, Frame};
use http_body_util::StreamBody;
use hyper::body::Incoming;
use s3s::{Body, StdError};
use std::time::Duration;

/// A connection ends if the client neither sends nor takes a byte for this long.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(120);
/// SDKs sign chunks of 64 KiB to 1 MiB.
const SIGNED_CHUNK_BYTES_MAX: usize = 16 << 20;
/// The limit on the line with the size and the signature of a chunk.
const LINE_BYTES_MAX: usize = 256;
const LINE_END: Bytes = Bytes::from_static(b"\r\n");

#[derive(Debug, thiserror::Error)]
enum BodyError {
    #[error("the client has sent nothing for {SILENCE_MAX:?}")]
    Silent,
    #[error("the size of a chunk is not valid")]
    Malformed,
    #[error("a signed chunk can have at most {SIGNED_CHUNK_BYTES_MAX} bytes")]
    ChunkTooLarge,
}

/// The position within a body.
enum ChunkSplitter {
    /// Before a chunk, with its line so far.
    Line(Vec<u8>),
    Data {
        left: usize,
        is_signed: bool,
    },
    /// After the last chunk, or in a body without chunks.
    Rest,
}

impl ChunkSplitter {
    /// Returns what s3s gets for the next bytes of the body.
    fn split(&mut self, mut input: Bytes) -> Result<Vec<Bytes>, BodyError> {
        let mut output = Vec::new();
        while !input.is_empty() {
            match self {
                Self::Rest => output.push(std::mem::take(&mut input)),
                Self::Data { left, is_signed } => {
                    let data = input.split_to(input.len().min(*left));
                    *left -= data.len();
                    output.extend((!*is_signed).then(|| format!("{:x}\r\n", data.len()).into()));
                    output.push(data);
                    output.extend((!*is_signed || *left == 0).then_some(LINE_END));
                    if *left == 0 {
                        *self = Self::Line(Vec::new());
                    }
                }
                Self::Line(line) => {
                    let end = input.iter().position(|byte| *byte == b'\n');
                    line.extend(input.split_to(end.map_or(input.len(), |end| end + 1)));
                    if line.len() > LINE_BYTES_MAX {
                        return Err(BodyError::Malformed);
                    }
                    // The first line end belongs to the chunk before.
                    if end.is_some() && *line != LINE_END {
                        *self = Self::after_line(line.trim_ascii_start(), &mut output)?;
                    }
                }
            }
        }
        Ok(output)
    }

    fn after_line(line: &[u8], output: &mut Vec<Bytes>) -> Result<Self, BodyError> {
        let text = str::from_utf8(line)
            .map_err(|_| BodyError::Malformed)?
            .trim_end();
        let (size, signature) = text.split_at(text.find(';').unwrap_or(text.len()));
        let left = usize::from_str_radix(size, 16).map_err(|_| BodyError::Malformed)?;
        let is_signed = !signature.is_empty();
        if is_signed && left > SIGNED_CHUNK_BYTES_MAX {
            return Err(BodyError::ChunkTooLarge);
        }
        output.extend((is_signed || left == 0).then(|| format!("{left:x}{signature}\r\n").into()));
        Ok(if left == 0 {
            Self::Rest
        } else {
            Self::Data { left, is_signed }
        })
    }
}

pub(crate) fn limited(body: Incoming, headers: &HeaderMap) -> Body {
    if body.is_end_stream() {
        return Body::empty();
    }
    let is_chunked =
        header(headers, "x-amz-content-sha256").is_some_and(|kind| kind.starts_with("STREAMING-"));
    let splitter = if is_chunked {
        ChunkSplitter::Line(Vec::new())
    } else {
        ChunkSplitter::Rest
    };
    let frames = stream::try_unfold(
        (Body::from(body), splitter),
        async |(mut body, mut splitter)| {
            let next = tokio::time::timeout(SILENCE_MAX, body.try_next()).await;
            let Some(data) = next.map_err(|_| BodyError::Silent)?? else {
                return Ok::<_, StdError>(None);
            };
            let frames = splitter
                .split(data)?
                .into_iter()
                .map(|data| Ok::<_, StdError>(Frame::data(data)));
            Ok(Some((stream::iter(frames), (body, splitter))))
        },
    );
    Body::http_body_unsync(StreamBody::new(frames.try_flatten()))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    const END: &str = "0\r\nx-amz-checksum-crc32:AAAAAA==\r\n\r\n";

    fn split(body: &str, packet_bytes: usize) -> Result<String, BodyError> {
        let mut splitter = ChunkSplitter::Line(Vec::new());
        let packets = body
            .as_bytes()
            .chunks(packet_bytes)
            .map(Bytes::copy_from_slice);
        let output: Vec<_> = packets
            .map(|packet| splitter.split(packet))
            .collect::<Result<_, _>>()?;
        Ok(String::from_utf8(output.concat().concat()).unwrap())
    }

    fn encode(chunks: &[String], signature: &str) -> String {
        let chunks = chunks
            .iter()
            .map(|chunk| format!("{:x}{signature}\r\n{chunk}\r\n", chunk.len()));
        chunks.chain([END.to_owned()]).collect()
    }

    #[test]
    fn a_huge_signed_chunk_is_refused_before_its_data() {
        assert!(matches!(
            split("1000001;chunk-signature=ab\r\n", 9),
            Err(BodyError::ChunkTooLarge)
        ));
    }

    proptest! {
        #[test]
        fn only_unsigned_chunks_are_split(chunks in vec("[a0;\r\n]{1,40}", 0..5), packet_bytes in 1..30_usize) {
            let signed = encode(&chunks, ";chunk-signature=ab");
            prop_assert_eq!(&split(&signed, packet_bytes).unwrap(), &signed);
            let output = split(&encode(&chunks, ""), packet_bytes).unwrap();
            let mut rest = output.as_str();
            let mut data = String::new();
            while rest != END {
                let (size, chunk) = rest.split_once("\r\n").unwrap();
                let size = usize::from_str_radix(size, 16).unwrap();
                prop_assert!(size <= packet_bytes);
                data += &chunk[..size];
                rest = chunk[size..].strip_prefix("\r\n").unwrap();
            }
            prop_assert_eq!(data, chunks.concat());
        }

        #[test]
        fn a_malformed_body_is_refused_however_it_arrives(body in "([0-2f;x]{0,3}\r?\n){0,9}", bytes in 1..9_usize) {
            prop_assert_eq!(split(&body, bytes).is_ok(), split(&body, 100).is_ok());
        }
    }
}
