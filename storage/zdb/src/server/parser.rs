//! Parses requests, which are arrays of bulk strings, and enforces their limits.

use super::value_buffers::IncomingValue;
use crate::engine::value_residue;
use bytes::{Buf, Bytes, BytesMut};

/// Maximum number of arguments, including the command.
const ARGUMENTS_MAX: usize = 1024;
/// Maximum length of a bulk string.
const BULK_BYTES_MAX: usize = 8 << 20;
/// Maximum total length of the bulk strings in a request: the largest value plus room for names.
const REQUEST_BYTES_MAX: usize = BULK_BYTES_MAX + (512 << 10);
/// While a request is incomplete, arguments up to this size are copied, so that they do not keep
/// the read buffer allocated.
const COPIED_BYTES_MAX: usize = 16 << 10;
/// Maximum length of a header line, including its end.
const LINE_BYTES_MAX: usize = 32;

/// Malformed input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Malformed {
    /// The error message for the client.
    pub(super) text: &'static str,
    /// The rest of the stream cannot be parsed.
    pub(super) close: bool,
}

const fn fatal(text: &'static str) -> Malformed {
    Malformed { text, close: true }
}

/// Incremental parser that keeps the state of a partial request.
#[derive(Debug, Default)]
pub(super) struct Parser {
    /// Number of arguments still to come; `None` between requests.
    missing: Option<usize>,
    /// Length of the current bulk string, once its header was parsed.
    bulk: Option<usize>,
    /// The current bulk string, if it is received into a buffer of its own.
    incoming: Option<IncomingValue>,
    arguments: Vec<Bytes>,
    /// Number of arguments that no longer refer to the read buffer.
    copied: usize,
    /// Total length of the bulk strings announced so far.
    request_bytes: usize,
    /// Lower limit for `request_bytes`, for clients that have not selected a namespace.
    pub(super) request_bytes_max: Option<usize>,
}

impl Parser {
    /// Parse the next complete request, if there is one.
    pub(super) fn next(&mut self, buffer: &mut BytesMut) -> Result<Option<Vec<Bytes>>, Malformed> {
        let missing = match self.missing {
            Some(missing) => missing,
            None => match self.array_header(buffer)? {
                Some(missing) => missing,
                None => return Ok(None),
            },
        };
        for _ in 0..missing {
            if !self.argument(buffer)? {
                self.copy_small_arguments();
                return Ok(None);
            }
        }
        self.missing = None;
        self.copied = 0;
        self.request_bytes = 0;
        Ok(Some(std::mem::take(&mut self.arguments)))
    }

    /// Copy small arguments of an incomplete request, so that each does not keep a whole read
    /// buffer allocated.
    fn copy_small_arguments(&mut self) {
        for argument in &mut self.arguments[self.copied..] {
            if argument.len() <= COPIED_BYTES_MAX {
                *argument = Bytes::copy_from_slice(argument);
            }
        }
        self.copied = self.arguments.len();
    }

    /// True if a request was partially parsed.
    pub(super) fn has_partial_request(&self) -> bool {
        self.missing.is_some()
    }

    /// Total length of the bulk strings announced by the current request.
    pub(super) fn announced_bytes(&self) -> usize {
        self.request_bytes
    }

    /// The address modulo 8 at which the buffer of the value should start, if known.
    pub(super) fn residue(&self) -> usize {
        self.arguments.get(1).map_or(0, value_residue)
    }

    /// Number of bytes that must arrive before parsing can continue.
    pub(super) fn wanted_bytes(&self, buffer: &BytesMut) -> usize {
        match (&self.incoming, self.bulk) {
            (Some(incoming), _) => incoming.missing(),
            (None, Some(length)) => (length + 2).saturating_sub(buffer.len()),
            (None, None) => 1,
        }
    }

    /// Receive the current bulk string into a buffer of its own, if one is available. The part that
    /// has already arrived is moved there.
    pub(super) fn use_own_buffer(&mut self, buffer: &mut BytesMut) {
        if let Some(length) = self.bulk
            && self.incoming.is_none()
            && let Some(mut incoming) = IncomingValue::try_new(length + 2, self.residue())
        {
            incoming.unfilled()[..buffer.len()].copy_from_slice(buffer);
            incoming.advance(buffer.len());
            buffer.clear();
            self.incoming = Some(incoming);
        }
    }

    /// The bulk string with a buffer of its own; the next bytes belong to it.
    pub(super) fn incoming(&mut self) -> Option<&mut IncomingValue> {
        self.incoming.as_mut()
    }

    fn array_header(&mut self, buffer: &mut BytesMut) -> Result<Option<usize>, Malformed> {
        match buffer.first() {
            None => return Ok(None),
            Some(b'*') => {}
            Some(_) => return Err(fatal("Malformed request, array expected")),
        }
        let Some(count) = header_number(buffer)? else {
            return Ok(None);
        };
        match usize::try_from(count) {
            Err(_) => Err(fatal("Internal memory error")),
            Ok(0) => Err(Malformed {
                text: "Missing arguments",
                close: false,
            }),
            Ok(count) if count > ARGUMENTS_MAX => Err(fatal("Too many arguments")),
            Ok(count) => {
                self.missing = Some(count);
                Ok(Some(count))
            }
        }
    }

    /// Parse one argument. Returns false if it is incomplete.
    fn argument(&mut self, buffer: &mut BytesMut) -> Result<bool, Malformed> {
        let length = match self.bulk {
            Some(length) => length,
            None => match self.bulk_header(buffer)? {
                Some(length) => length,
                None => return Ok(false),
            },
        };
        if self.wanted_bytes(buffer) > 0 {
            return Ok(false);
        }
        // The two bytes after it are ignored, as in the original.
        let argument = match self.incoming.take() {
            Some(incoming) => incoming.into_value(length),
            None => {
                let argument = buffer.split_to(length).freeze();
                buffer.advance(2);
                argument
            }
        };
        self.arguments.push(argument);
        self.bulk = None;
        self.missing = self.missing.map(|missing| missing - 1);
        Ok(true)
    }

    fn bulk_header(&mut self, buffer: &mut BytesMut) -> Result<Option<usize>, Malformed> {
        match buffer.first() {
            None => return Ok(None),
            Some(b'$') => {}
            Some(_) => return Err(fatal("Malformed query string")),
        }
        let Some(length) = header_number(buffer)? else {
            return Ok(None);
        };
        let length = usize::try_from(length).map_err(|_| fatal("Malformed query string"))?;
        self.request_bytes += length;
        let most = self.request_bytes_max.unwrap_or(REQUEST_BYTES_MAX);
        if length > BULK_BYTES_MAX || self.request_bytes > most {
            return Err(fatal("Payload too big"));
        }
        self.bulk = Some(length);
        Ok(Some(length))
    }
}

/// Parse the number in a header line and consume the line; `None` if the line is incomplete.
fn header_number(buffer: &mut BytesMut) -> Result<Option<i64>, Malformed> {
    let header = &buffer[..buffer.len().min(LINE_BYTES_MAX)];
    let Some(end) = header.iter().position(|&byte| byte == b'\n') else {
        return if buffer.len() >= LINE_BYTES_MAX {
            Err(fatal("Malformed query string"))
        } else {
            Ok(None)
        };
    };
    let line = &header[1..end];
    let line = line.strip_suffix(b"\r").unwrap_or(line);
    let number = std::str::from_utf8(line)
        .ok()
        .and_then(|text| text.parse().ok());
    let number = number.ok_or(fatal("Malformed query string"))?;
    buffer.advance(end + 1);
    Ok(Some(number))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::{Malformed, Parser};
    use bytes::{Bytes, BytesMut};
    use proptest::prelude::{ProptestConfig, any, prop, proptest};
    use proptest::test_runner::RngSeed;

    fn feed(bytes: &[u8], step: usize) -> Result<Vec<Vec<Bytes>>, Malformed> {
        let mut parser = Parser::default();
        let mut buffer = BytesMut::new();
        let mut requests = Vec::new();
        for part in bytes.chunks(step) {
            buffer.extend_from_slice(part);
            while let Some(request) = parser.next(&mut buffer)? {
                requests.push(request);
            }
        }
        Ok(requests)
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(31), ..ProptestConfig::default() })]

        #[test]
        fn requests_are_parsed_however_the_bytes_are_split(
            requests in prop::collection::vec(prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 1..5),
                0..6),
            step in 1..50_usize,
        ) {
            let mut bytes = Vec::new();
            for request in &requests {
                bytes.extend_from_slice(format!("*{}\r\n", request.len()).as_bytes());
                for argument in request {
                    bytes.extend_from_slice(format!("${}\r\n", argument.len()).as_bytes());
                    bytes.extend_from_slice(argument);
                    bytes.extend_from_slice(b"\r\n");
                }
            }
            assert_eq!(feed(&bytes, step).unwrap(), requests);
        }

        #[test]
        fn garbage_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..300), step in 1..50_usize) {
            let _ = feed(&bytes, step);
            let mut prefixed = b"*2\r\n$3\r\nGET\r\n".to_vec();
            prefixed.extend_from_slice(&bytes);
            let _ = feed(&prefixed, step);
        }
    }

    /// Regression test: a one-byte argument kept the 4 KiB buffer it was read into, so that the
    /// partial requests of a thousand connections took 377 MiB.
    #[test]
    fn arguments_of_a_partial_request_do_not_keep_the_read_buffer() {
        let mut parser = Parser::default();
        let mut buffer = BytesMut::new();
        buffer.extend_from_slice(b"*101\r\n");
        for _ in 0..100 {
            buffer.reserve(4096);
            buffer.extend_from_slice(b"$1\r\na\r\n");
            assert!(parser.next(&mut buffer).unwrap().is_none());
            assert!(parser.arguments.iter().all(Bytes::is_unique));
        }
        buffer.extend_from_slice(b"$1\r\nb\r\n*1\r\n$4\r\nPING\r\n");
        let request = parser.next(&mut buffer).unwrap().unwrap();
        assert_eq!(request.concat(), [vec![b'a'; 100], vec![b'b']].concat());
        assert_eq!(parser.next(&mut buffer).unwrap().unwrap(), ["PING"]);
    }

    #[test]
    fn limits_are_enforced_before_data_is_accepted() {
        let refused = |bytes: &[u8]| feed(bytes, 64).unwrap_err();
        assert_eq!(
            refused(b"PING\r\n").text,
            "Malformed request, array expected"
        );
        assert_eq!(refused(b"*1025\r\n").text, "Too many arguments");
        assert_eq!(refused(b"*1\r\n$8388609\r\n").text, "Payload too big");
        assert_eq!(refused(b"*2\r\n$-1\r\n").text, "Malformed query string");
        assert_eq!(refused(b"*1\r\n:5\r\n").text, "Malformed query string");
        assert_eq!(refused(b"*-1\r\n").text, "Internal memory error");
        assert!(!refused(b"*0\r\n").close);
        assert!(refused(b"*99999999999999999999999999999999999").close);
    }
}
