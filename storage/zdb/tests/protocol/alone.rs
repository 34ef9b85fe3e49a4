//! A lone client, whose requests are polled for and executed on the reading thread.

use super::wire::{Raw, field, framed, plain, start_on};
use qsfs_disk::media::SimMedia;
use qsfs_zdb::server::ServerConfig;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// More requests than needed to count as a lone client, and than are found by polling before the
/// runtime gets a turn.
const SETS: u64 = 400;

#[test]
fn a_lone_client_is_answered_in_order() {
    let running = plain();
    let mut raw = Raw::connect(&running);
    for number in 0..SETS {
        let key = format!("k{number}");
        let value = format!("{number}").repeat(1 + 20 * usize::try_from(number % 11).unwrap());
        let request = framed(&[b"SET", key.as_bytes(), value.as_bytes()]);
        let shown = (format!("\"{key}\""), format!("\"{value}\""));
        match number % 7 {
            // A request in two parts.
            3 => {
                let (first, rest) = request.split_at(request.len() / 2);
                raw.bytes(first);
                raw.bytes(rest);
                assert_eq!(raw.answer(), shown.0);
            }
            // Several requests at once.
            5 => {
                let more = [request, framed(&[b"GET", key.as_bytes()])].concat();
                raw.bytes(&more);
                assert_eq!(raw.answer(), shown.0);
                assert_eq!(raw.answer(), shown.1);
            }
            _ => {
                raw.bytes(&request);
                assert_eq!(raw.answer(), shown.0);
            }
        }
        if number % 50 == 49 {
            assert_eq!(raw.say(&format!("GET {key}")), shown.1);
            assert_eq!(raw.say("DBSIZE"), format!(":{}", number + 1));
        }
    }
    raw.bytes(b"what is this\r\n");
    assert_eq!(raw.answer(), "-Malformed request, array expected");
    assert_eq!(raw.answer(), "closed");
    let mut other = Raw::connect(&running);
    assert_eq!(other.say("DBSIZE"), format!(":{SETS}"));
}

/// The client never stops sending. The server must still shut down, and serve others meanwhile.
#[test]
fn a_busy_lone_client_blocks_neither_shutdown_nor_others() {
    let mut running = plain();
    let mut raw = Raw::connect(&running);
    let mut other = Raw::connect(&running);
    let answered = AtomicU64::new(0);
    let serving = running.serving.take().unwrap();
    std::thread::scope(|scope| {
        let asking = scope.spawn(|| {
            for number in 0_u64.. {
                let key = format!("k{}", number % 100);
                raw.bytes(&framed(&[b"SET", key.as_bytes(), &number.to_le_bytes()]));
                match raw.answer().as_str() {
                    "closed" | "reset" => return number,
                    answer => assert_eq!(answer, format!("\"{key}\"")),
                }
                answered.store(number + 1, Ordering::Release);
            }
            0
        });
        let deadline = Instant::now() + Duration::from_secs(20);
        while answered.load(Ordering::Acquire) < SETS {
            assert!(Instant::now() < deadline && !asking.is_finished());
            assert_eq!(other.say("PING"), "+PONG");
        }
        running.stop.cancel();
        let ended = running
            .runtime
            .block_on(async { tokio::time::timeout(Duration::from_secs(20), serving).await });
        ended.unwrap().unwrap().unwrap();
        assert!(asking.join().unwrap() >= SETS);
    });
}

/// Regression test: after a large value, nothing of the next request had been read yet, so a
/// pipelining client was treated as a waiting one, and its values were written one at a time.
#[test]
fn large_values_are_pipelined() {
    const BYTES: usize = 1 << 20;
    let media = SimMedia::new();
    let running = start_on(Arc::new(media.clone()), ServerConfig::default());
    let mut raw = Raw::connect(&running);
    let mut other = Raw::connect(&running);
    for number in 0..SETS {
        let value = number.to_le_bytes();
        raw.send(&[b"SET", b"k", &value]);
        assert_eq!(raw.answer(), "\"k\"");
    }
    let mut asked = 0;
    let mut received = || -> usize {
        let ask = framed(&[b"INFO"]);
        other.bytes(&ask);
        asked += ask.len();
        let info = other.answer();
        field(&info, "network_rx_bytes").parse::<usize>().unwrap() - asked
    };
    let before = received();
    media.allow_syncs(Some(0));
    let requests = [b"a", b"b"].map(|key| framed(&[b"SET", key, &vec![b'v'; BYTES]]));
    // The end of the first request and the start of the second arrive together.
    let end = requests[0].len() - 10;
    raw.bytes(&requests[0][..end]);
    let all = requests.concat();
    raw.bytes(&all[end..end + 100]);
    raw.bytes(&all[end + 100..]);
    let deadline = Instant::now() + Duration::from_secs(20);
    let mut both = false;
    while !both && Instant::now() < deadline {
        std::thread::yield_now();
        both = received() >= before + all.len();
    }
    // Close it first, so that the server can shut down in any case.
    media.allow_syncs(None);
    assert!(both, "the second was not read");
    assert_eq!([raw.answer(), raw.answer()], ["\"a\"", "\"b\""]);
}
