//! A blocking S3 client over plain HTTP. It never repeats a request and never normalizes a path, so that a test knows
//! exactly what the gateway was asked and what it has answered.

use super::S3Credentials;
use crate::binary::COMMAND_DEADLINE;
use aws_lc_rs::{digest, hmac};
use data_encoding::HEXLOWER;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, BufRead, BufReader, Write as _};
use std::net::TcpStream;
use std::time::SystemTime;

const ESCAPED_IN_QUERY: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');
const ESCAPED_IN_PATH: &AsciiSet = &ESCAPED_IN_QUERY.remove(b'/');
/// Number of bytes of a body that a failed test shows.
const SHOWN_BYTES: usize = 500;

/// Sends each request on a connection of its own. A *target* is `BUCKET/KEY?NAME=VALUE&NAME`, without any escaping.
/// Methods that return no `Result` panic if there is no answer.
#[derive(Debug, Clone)]
pub struct S3Client {
    address: String,
    key: S3Credentials,
}

/// A multipart upload that is not completed yet. Any gateway of the volume can continue it.
#[derive(Debug, Clone)]
pub struct StartedUpload {
    /// `BUCKET/KEY?uploadId=ID`.
    pub target: String,
    etags: Vec<String>,
}

impl StartedUpload {
    /// The target of the part that follows the uploaded parts.
    pub fn next_part(&self) -> String {
        format!("{}&partNumber={}", self.target, self.etags.len() + 1)
    }
}

impl S3Client {
    /// A client of the gateway at `http://HOST:PORT`.
    pub fn new(url: &str, key: &S3Credentials) -> Self {
        let address = url.strip_prefix("http://").expect("the client has no TLS");
        Self {
            address: address.to_owned(),
            key: key.clone(),
        }
    }

    /// Sends the head of a request for this body. All headers are signed, and they replace those of the client.
    pub fn begin<'a>(
        &self,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        body: &'a [u8],
    ) -> io::Result<UnfinishedRequest<'a>> {
        let mut stream = TcpStream::connect(&self.address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(COMMAND_DEADLINE))?;
        stream.set_write_timeout(Some(COMMAND_DEADLINE))?;
        stream.write_all(self.signed_head(method, target, headers, body).as_bytes())?;
        Ok(UnfinishedRequest {
            stream,
            unsent: body,
            is_head: method == "HEAD",
        })
    }

    /// Sends a request. After an error, its outcome is unknown.
    pub fn try_request(
        &self,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> io::Result<S3Reply> {
        self.begin(method, target, headers, body)?.finish()
    }

    /// Sends a request that must get an answer, with any status.
    #[track_caller]
    pub fn request(
        &self,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> S3Reply {
        match self.try_request(method, target, headers, body) {
            Ok(reply) => reply,
            Err(error) => panic!("{method} {target} got no answer: {error}"),
        }
    }

    /// Stores an object, or creates a bucket.
    #[track_caller]
    pub fn put(&self, target: &str, body: &[u8]) -> S3Reply {
        self.request("PUT", target, &[], body)
    }

    /// Reads an object or a listing.
    #[track_caller]
    pub fn get(&self, target: &str) -> S3Reply {
        self.request("GET", target, &[], &[])
    }

    /// Removes an object or a bucket, or aborts an upload.
    #[track_caller]
    pub fn delete(&self, target: &str) -> S3Reply {
        self.request("DELETE", target, &[], &[])
    }

    /// All keys of a bucket, from all pages of its listing.
    #[track_caller]
    pub fn list(&self, bucket: &str) -> Vec<String> {
        let mut keys = Vec::new();
        let mut target = format!("{bucket}?list-type=2");
        loop {
            let page = self.get(&target).ok();
            keys.extend(page.elements("Key"));
            let Some(token) = page.elements("NextContinuationToken").pop() else {
                return keys;
            };
            target = format!("{bucket}?list-type=2&continuation-token={token}");
        }
    }

    /// Returns the status of a HEAD without a signature.
    pub(crate) fn anonymous_status(&self, target: &str) -> io::Result<u16> {
        let mut stream = TcpStream::connect(&self.address)?;
        stream.set_read_timeout(Some(COMMAND_DEADLINE))?;
        write!(
            stream,
            "HEAD /{target} HTTP/1.1\r\nhost: {}\r\n\r\n",
            self.address
        )?;
        let request = UnfinishedRequest {
            stream,
            unsent: &[],
            is_head: true,
        };
        Ok(request.finish()?.status)
    }

    /// Starts a multipart upload to `BUCKET/KEY`.
    #[track_caller]
    pub fn start_upload(&self, object: &str) -> StartedUpload {
        self.start_upload_with(object, &[])
    }

    #[track_caller]
    pub(crate) fn start_upload_with(
        &self,
        object: &str,
        headers: &[(&str, &str)],
    ) -> StartedUpload {
        let reply = self.request("POST", &format!("{object}?uploads"), headers, &[]);
        let id = reply.ok().elements("UploadId").concat();
        StartedUpload {
            target: format!("{object}?uploadId={id}"),
            etags: Vec::new(),
        }
    }

    /// Uploads the next part, which must succeed.
    #[track_caller]
    pub fn upload_part(&self, upload: &mut StartedUpload, body: &[u8]) {
        let reply = self.put(&upload.next_part(), body).ok();
        upload.etags.push(reply.header("etag").to_owned());
    }

    /// Completes an upload with all its parts, which must succeed.
    #[track_caller]
    pub fn complete_upload(&self, upload: &StartedUpload) -> S3Reply {
        let mut body = "<CompleteMultipartUpload>".to_owned();
        for (number, etag) in (1..).zip(&upload.etags) {
            body += &format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>");
        }
        body += "</CompleteMultipartUpload>";
        let reply = self.request("POST", &upload.target, &[], body.as_bytes());
        // This operation may report an error after the status 200.
        assert!(reply.code().is_empty(), "{reply:?}");
        reply.ok()
    }

    fn signed_head(
        &self,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> String {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let path = format!("/{}", utf8_percent_encode(path, ESCAPED_IN_PATH));
        let query = canonical_query(query);
        let now = humantime::format_rfc3339_seconds(SystemTime::now());
        let now = now.to_string().replace(['-', ':'], "");
        let length = body.len().to_string();
        let body_hash = sha256(body);
        let own = [
            ("host", self.address.as_str()),
            ("content-length", &length),
            ("x-amz-content-sha256", &body_hash),
            ("x-amz-date", &now),
        ];
        let mut signed = BTreeMap::new();
        for (name, value) in own.iter().chain(headers) {
            signed.insert(name.to_lowercase(), *value);
        }
        let names = Vec::from_iter(signed.keys().cloned()).join(";");
        let lines = Vec::from_iter(signed.iter().map(|(name, value)| format!("{name}:{value}")));
        let canonical = format!(
            "{method}\n{path}\n{query}\n{}\n\n{names}\n{}",
            lines.join("\n"),
            signed["x-amz-content-sha256"]
        );
        let time = signed["x-amz-date"];
        let scope = format!("{}/us-east-1/s3/aws4_request", &time[..8]);
        let request_hash = sha256(canonical.as_bytes());
        let text = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{request_hash}");
        let mut signature = format!("AWS4{}", self.key.secret).into_bytes();
        for part in scope.split('/').chain([text.as_str()]) {
            let key = hmac::Key::new(hmac::HMAC_SHA256, &signature);
            signature = hmac::sign(&key, part.as_bytes()).as_ref().to_vec();
        }
        let separator = if query.is_empty() { "" } else { "?" };
        format!(
            "{method} {path}{separator}{query} HTTP/1.1\r\n{}\r\n\
             authorization: AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={names}, Signature={}\r\n\r\n",
            lines.join("\r\n"),
            self.key.id,
            HEXLOWER.encode(&signature)
        )
    }
}

fn sha256(bytes: &[u8]) -> String {
    HEXLOWER.encode(digest::digest(&digest::SHA256, bytes).as_ref())
}

fn canonical_query(query: &str) -> String {
    let mut pairs = Vec::new();
    for pair in query.split_terminator('&') {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        pairs.push(
            [name, value].map(|text| utf8_percent_encode(text, ESCAPED_IN_QUERY).to_string()),
        );
    }
    pairs.sort();
    Vec::from_iter(pairs.iter().map(|pair| pair.join("="))).join("&")
}

/// A request whose body is not sent in full yet. Dropping it closes the connection.
pub struct UnfinishedRequest<'a> {
    stream: TcpStream,
    unsent: &'a [u8],
    is_head: bool,
}

impl UnfinishedRequest<'_> {
    /// Sends so many further bytes of the body.
    pub fn send(&mut self, bytes: usize) -> io::Result<()> {
        let (next, rest) = self.unsent.split_at(bytes);
        self.unsent = rest;
        self.stream.write_all(next)
    }

    /// Sends the rest of the body, and reads the answer.
    pub fn finish(mut self) -> io::Result<S3Reply> {
        // The gateway may refuse a request and close the connection before it has the whole body.
        let _ = self.send(self.unsent.len());
        let mut input = BufReader::new(self.stream);
        let line = read_line(&mut input)?;
        let status = line.split(' ').nth(1).unwrap_or_default();
        let mut reply = S3Reply {
            status: status.parse().map_err(io::Error::other)?,
            headers: BTreeMap::new(),
            body: Vec::new(),
        };
        while let Some((name, value)) = read_line(&mut input)?.split_once(':') {
            let value = value.trim().to_owned();
            reply.headers.insert(name.to_lowercase(), value);
        }
        if self.is_head || reply.status == 304 {
            return Ok(reply);
        }
        reply.body = match reply.header("transfer-encoding") {
            "chunked" => read_chunks(&mut input)?,
            _ => read_bytes(
                &mut input,
                reply.header("content-length").parse().unwrap_or(0),
            )?,
        };
        Ok(reply)
    }
}

fn read_line(input: &mut impl BufRead) -> io::Result<String> {
    let mut line = Vec::new();
    input.read_until(b'\n', &mut line)?;
    let line = line.strip_suffix(b"\r\n");
    Ok(String::from_utf8_lossy(line.ok_or(io::ErrorKind::UnexpectedEof)?).into_owned())
}

fn read_bytes(input: &mut impl BufRead, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    input.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn read_chunks(input: &mut impl BufRead) -> io::Result<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let length = usize::from_str_radix(&read_line(input)?, 16).map_err(io::Error::other)?;
        if length == 0 {
            return Ok(body);
        }
        body.extend(read_bytes(input, length)?);
        read_line(input)?;
    }
}

/// A complete answer of the gateway.
pub struct S3Reply {
    /// The HTTP status.
    pub status: u16,
    /// The body, without its transfer encoding.
    pub body: Vec<u8>,
    headers: BTreeMap<String, String>,
}

impl S3Reply {
    /// Returns itself, or panics unless the status reports success.
    #[track_caller]
    pub fn ok(self) -> Self {
        assert!((200..300).contains(&self.status), "{self:?}");
        self
    }

    /// The header with this lower-case name; empty if there is none.
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }

    /// The contents of all XML elements with this name. Entities are not decoded.
    pub fn elements(&self, name: &str) -> Vec<String> {
        let start = format!("<{name}>");
        let end = format!("</{name}>");
        let text = String::from_utf8_lossy(&self.body);
        let contents = |rest: &str| Some(rest.split_once(&end)?.0.to_owned());
        text.split(&start).skip(1).filter_map(contents).collect()
    }

    /// The error code, such as `NoSuchKey`; empty if there is none.
    pub fn code(&self) -> String {
        self.elements("Code").concat()
    }
}

impl fmt::Debug for S3Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = String::from_utf8_lossy(&self.body[..self.body.len().min(SHOWN_BYTES)]);
        write!(f, "{} {:?} {shown:?}", self.status, self.headers)
    }
}
