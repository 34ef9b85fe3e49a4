//! Reads one answer. Its size is limited, so that a faulty server cannot exhaust the client's memory.
//!
//! This follows the headers to find the end of the answer, and the redis crate parses it. An answer that is a single
//! value is read directly into its own memory instead.

use redis::Value;
use std::io;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt};

/// Maximum size of an answer: twice the largest value or page of keys.
const ANSWER_BYTES_MAX: usize = 16 << 20;
/// Maximum number of parts in an answer, because a parsed part takes more memory than its bytes on the wire.
const ANSWER_PARTS_MAX: usize = 1 << 18;

pub(super) const LINE_END: &[u8] = b"\r\n";

pub(super) async fn read_answer(stream: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Value> {
    let mut raw = Vec::new();
    let mut parts = 1_usize;
    let mut parts_read = 0;
    while parts_read < parts {
        let header = read_header(stream, &mut raw).await?;
        parts_read += 1;
        match header {
            (b'$', Some(bytes)) => {
                if bytes > (ANSWER_BYTES_MAX - raw.len()).saturating_sub(LINE_END.len()) {
                    return Err(too_large());
                }
                let value = read_value(stream, bytes).await?;
                if parts == 1 {
                    return Ok(Value::BulkString(value));
                }
                raw.extend(value.iter().chain(LINE_END));
            }
            (b'*', Some(count)) => parts = parts.saturating_add(count),
            (b'+' | b'-' | b':' | b'$' | b'*', _) => {}
            _ => return Err(invalid("the answer is not in the 0-db protocol")),
        }
        if parts > ANSWER_PARTS_MAX {
            return Err(too_large());
        }
    }
    redis::parse_redis_value(&raw).map_err(invalid)
}

/// Reads a header line and appends it to `raw`. Returns the type and the number in the line. A negative number stands
/// for nil and is returned as `None`.
async fn read_header(
    stream: &mut (impl AsyncBufRead + Unpin),
    raw: &mut Vec<u8>,
) -> io::Result<(u8, Option<usize>)> {
    let start = raw.len();
    let mut limited = stream.take((ANSWER_BYTES_MAX - start) as u64);
    limited.read_until(b'\n', raw).await?;
    match &raw[start..] {
        [kind, text @ .., b'\r', b'\n'] => {
            let number = str::from_utf8(text).ok().and_then(|text| text.parse().ok());
            Ok((*kind, number))
        }
        [.., b'\n'] => Err(invalid("a line of the answer is malformed")),
        _ if limited.limit() == 0 => Err(too_large()),
        _ => Err(closed()),
    }
}

/// Reads a value and the line end after it.
async fn read_value(stream: &mut (impl AsyncBufRead + Unpin), bytes: usize) -> io::Result<Vec<u8>> {
    let mut value = Vec::with_capacity(bytes + LINE_END.len());
    let mut limited = stream.take((bytes + LINE_END.len()) as u64);
    while limited.limit() > 0 {
        if limited.read_buf(&mut value).await? == 0 {
            return Err(closed());
        }
    }
    if !value.ends_with(LINE_END) {
        return Err(invalid("a value is longer than announced"));
    }
    value.truncate(bytes);
    Ok(value)
}

pub(super) fn invalid(reason: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.to_string())
}

fn too_large() -> io::Error {
    invalid("the answer exceeds the size limit of the 0-db protocol")
}

fn closed() -> io::Error {
    io::Error::new(
        io::ErrorKind::UnexpectedEof,
        "the server closed the connection",
    )
}

#[cfg(test)]
mod tests {
    use super::{ANSWER_BYTES_MAX, Value, closed, read_answer, too_large};
    use futures::executor::block_on;
    use proptest::prelude::{Just, ProptestConfig, Strategy, any, prop, prop_oneof, proptest};
    use proptest::test_runner::RngSeed;
    use tokio::io::BufReader;

    /// The answers in these bytes, which arrive `step` at a time, and the error after the last one.
    fn read_all(bytes: &[u8], step: usize) -> (Vec<Value>, String) {
        let mut stream = BufReader::with_capacity(step, bytes);
        let mut answers = Vec::new();
        loop {
            match block_on(read_answer(&mut stream)) {
                Ok(answer) => answers.push(answer),
                Err(error) => return (answers, error.to_string()),
            }
        }
    }

    fn bulk(value: &[u8]) -> Vec<u8> {
        [format!("${}\r\n", value.len()).as_bytes(), value, b"\r\n"].concat()
    }

    fn encoded_answer() -> impl Strategy<Value = Vec<u8>> {
        let lines = [
            "+OK\r\n",
            "-No more data\r\n",
            ":7\r\n",
            "$-1\r\n",
            "*-1\r\n",
        ];
        let single = prop_oneof![
            prop::sample::select(lines.to_vec()).prop_map(Vec::from),
            prop::collection::vec(any::<u8>(), 0..30).prop_map(|value| bulk(&value)),
            Just(bulk(b"\r\n*2\r\n")),
        ];
        single.prop_recursive(3, 30, 5, |part| {
            prop::collection::vec(part, 0..5).prop_map(|parts| {
                [format!("*{}\r\n", parts.len()).into_bytes(), parts.concat()].concat()
            })
        })
    }

    #[test]
    fn the_largest_answers_pass_and_endless_ones_fail() {
        let value = bulk(&vec![7; 8 << 20]);
        let row = b"*3\r\n$3\r\nkey\r\n:5\r\n:1797533965\r\n";
        let page = [&b"*2\r\n$2\r\n\r\n\r\n*2000\r\n"[..], &row.repeat(2000)].concat();
        for sound in [&value, &page] {
            assert_eq!(read_all(sound, 4096).0.len(), 1);
        }
        for endless in [
            &b"$16777216\r\n"[..],
            b"$18446744073709551615\r\n",
            b"*1000000\r\n",
            &[b"*2\r\n", &value[..], b"$8388608\r\n"].concat(),
            &vec![b'+'; ANSWER_BYTES_MAX + 1],
        ] {
            assert_eq!(read_all(endless, 4096), (vec![], too_large().to_string()));
        }
        for malformed in [
            &b"$99999999999999999999999999\r\n"[..],
            b"$2\r\nabc\r\n",
            b"$5\r\nab",
            b"+OK\n",
            b"%9223372036854775807\r\n",
            b"* 99999999999\r\n",
            &[&b"*1\r\n".repeat(100_000)[..], b":1\r\n"].concat(),
        ] {
            assert_eq!(read_all(malformed, 4096).0, []);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(31), ..ProptestConfig::default() })]

        #[test]
        fn answers_are_those_of_the_redis_crate_however_the_bytes_are_split(
            answers in prop::collection::vec(encoded_answer(), 0..5), step in 1..40_usize,
        ) {
            let parsed = answers.iter().map(|answer| redis::parse_redis_value(answer));
            let parsed = parsed.collect::<Result<_, _>>()?;
            assert_eq!(read_all(&answers.concat(), step), (parsed, closed().to_string()));
        }

        #[test]
        fn a_damaged_answer_is_read_alike_however_the_bytes_are_split(
            mut answer in encoded_answer(), at: prop::sample::Index, byte: u8, step in 1..40_usize,
        ) {
            *at.get_mut(&mut answer) = byte;
            let split = read_all(&answer, step);
            let whole = read_all(&answer, answer.len());
            assert_eq!(split, whole);
        }
    }
}
