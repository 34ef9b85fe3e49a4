//! Decodes an `aws-chunked` body without keeping its chunks.
//!
//! The bytes of a chunk are passed on before its signature is verified. That is safe, because no request has an effect
//! before its whole body is verified.

use super::headers::add_header;
use super::signature::ChunkSignatures;
use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use http::HeaderMap;
use s3s::{S3Error, S3Result, s3_error};

/// The limit on the line that begins a chunk, and on all trailers.
const TEXT_BYTES_MAX: usize = 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ChunkPosition {
    BeforeChunk,
    /// With the number of bytes that are left.
    InData(u64),
    /// Before the end of the line.
    AfterData,
    InTrailers,
}

pub(crate) struct ChunkDecoder {
    position: ChunkPosition,
    /// The line or the trailers so far.
    text: Vec<u8>,
    signatures: Option<ChunkSignatures>,
    /// The hash so far and the signature of the present chunk, if chunks are signed.
    signed: Option<(Context, String)>,
}

fn malformed() -> S3Error {
    s3_error!(
        IncompleteBody,
        "The chunks of the body are malformed or incomplete."
    )
}

impl ChunkDecoder {
    pub(crate) const fn new(signatures: Option<ChunkSignatures>) -> Self {
        Self {
            position: ChunkPosition::BeforeChunk,
            text: Vec::new(),
            signatures,
            signed: None,
        }
    }

    /// Takes the next data out of `input`. Returns `None` once `input` is empty.
    pub(crate) fn decode(&mut self, input: &mut Bytes) -> S3Result<Option<Bytes>> {
        while !input.is_empty() {
            if let ChunkPosition::InData(left) = self.position {
                let data = input.split_to(input.len().min(left.try_into().unwrap_or(usize::MAX)));
                if let Some((hash, _)) = &mut self.signed {
                    hash.update(&data);
                }
                self.position = match left - data.len() as u64 {
                    0 => ChunkPosition::AfterData,
                    left => ChunkPosition::InData(left),
                };
                return Ok(Some(data));
            }
            let end = input.iter().position(|byte| *byte == b'\n');
            self.text
                .extend(input.split_to(end.map_or(input.len(), |end| end + 1)));
            if self.text.len() > TEXT_BYTES_MAX {
                return Err(malformed());
            }
            if end.is_some() && self.position != ChunkPosition::InTrailers {
                self.end_line()?;
            }
        }
        Ok(None)
    }

    fn end_line(&mut self) -> S3Result {
        let line = String::from_utf8(std::mem::take(&mut self.text)).map_err(|_| malformed())?;
        let line = line.strip_suffix("\r\n").ok_or_else(malformed)?;
        if self.position == ChunkPosition::AfterData {
            self.position = ChunkPosition::BeforeChunk;
            return if line.is_empty() {
                self.end_chunk()
            } else {
                Err(malformed())
            };
        }
        let (size, signature) = line.split_once(";chunk-signature=").unwrap_or((line, ""));
        let is_signed = self.signatures.is_some();
        self.signed = is_signed.then(|| (Context::new(&SHA256), signature.to_owned()));
        match u64::from_str_radix(size, 16).map_err(|_| malformed())? {
            0 => {
                self.position = ChunkPosition::InTrailers;
                self.end_chunk()?;
            }
            size => self.position = ChunkPosition::InData(size),
        }
        Ok(())
    }

    fn end_chunk(&mut self) -> S3Result {
        match (&mut self.signatures, self.signed.take()) {
            (Some(signatures), Some((hash, value))) => {
                signatures.verify_chunk(hash.finish(), &value)
            }
            _ => Ok(()),
        }
    }

    /// Must be called at the end of the body. Returns the trailers.
    pub(crate) fn finish(&mut self) -> S3Result<HeaderMap> {
        let (ChunkPosition::InTrailers, Ok(text)) = (self.position, str::from_utf8(&self.text))
        else {
            return Err(malformed());
        };
        let mut trailers = HeaderMap::new();
        let mut lines = String::new();
        let mut signature = "";
        for line in text.lines().filter(|line| !line.is_empty()) {
            match line.split_once(':').ok_or_else(malformed)? {
                ("x-amz-trailer-signature", value) => signature = value.trim(),
                (name, value) => {
                    add_header(&mut trailers, name, value)?;
                    lines += &format!("{}:{}\n", name.to_ascii_lowercase(), value.trim());
                }
            }
        }
        if let Some(signatures) = self.signatures.as_mut().filter(|_| !lines.is_empty()) {
            signatures.verify_trailers(&lines, signature)?;
        }
        Ok(trailers)
    }
}
