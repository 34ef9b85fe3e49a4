//! `qsfs zdb serve`, used through plain sockets and redis clients, with kills and wrong arguments.

mod import;
mod kills;

use crate::harness::daemons;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use qsfs_jepsen_tests::requirements::skip;
use qsfs_jepsen_tests::{Daemons, process, wait_for};
use qsfs_zdb::client::{ClientConfig, ClientTls, Password, ZdbClient};
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(60);

/// Starts a server on a free port, and returns its address.
fn serve(daemons: &mut Daemons, name: &str, more: &[&str]) -> String {
    daemons.serve_zdb(name, "data", more)
}

fn framed(words: &[&[u8]]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        bytes.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
        bytes.extend_from_slice(word);
        bytes.extend_from_slice(b"\r\n");
    }
    bytes
}

/// Sends requests, and checks the exact bytes of the replies.
fn exchange(stream: &mut (impl Read + Write), requests: &[&[&[u8]]], answers: &str) {
    for request in requests {
        stream.write_all(&framed(request)).unwrap();
    }
    let mut got = vec![0; answers.len()];
    stream.read_exact(&mut got).unwrap();
    assert_eq!(
        got.escape_ascii().to_string(),
        answers.as_bytes().escape_ascii().to_string()
    );
}

fn tcp(address: &str) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream
}

#[test]
fn tcp_and_unix_sockets_are_served_until_a_clean_shutdown() {
    let mut daemons = daemons();
    let socket = daemons.path("socket");
    let address = serve(
        &mut daemons,
        "zdb",
        &["--listen", &format!("unix:{socket}")],
    );
    exchange(
        &mut tcp(&address),
        &[&[b"PING"], &[b"SET", b"k", b"v"], &[b"GET", b"k"]],
        "+PONG\r\n$1\r\nk\r\n$1\r\nv\r\n",
    );
    wait_for("the unix socket", || UnixStream::connect(&socket).map(drop));
    let mut unix = UnixStream::connect(&socket).unwrap();
    exchange(&mut unix, &[&[b"GET", b"k"]], "$1\r\nv\r\n");
    // Both sockets belong to one server: WAIT on one sees commands on the other.
    unix.write_all(&framed(&[b"WAIT", b"SET", b"60000"]))
        .unwrap();
    let waiting = std::thread::spawn(move || {
        let mut seen = [0; 6];
        unix.read_exact(&mut seen).unwrap();
        assert_eq!(&seen, b"+SET\r\n");
        unix
    });
    let mut setting = tcp(&address);
    while !waiting.is_finished() {
        exchange(&mut setting, &[&[b"SETX", b"k", b"v"]], "$-1\r\n");
        exchange(&mut setting, &[&[b"SET", b"k", b"v"]], "$-1\r\n");
    }
    let mut unix = waiting.join().unwrap();
    // An idle connection does not delay the shutdown.
    assert_eq!(daemons.stop("zdb"), Some(0));
    assert!(!Path::new(&socket).exists());
    let mut rest = Vec::new();
    unix.read_to_end(&mut rest).unwrap();
    assert!(rest.is_empty());
}

/// A redis client library that does not know 0-db.
#[test]
fn a_redis_library_works_unchanged() {
    let mut daemons = daemons();
    let address = serve(&mut daemons, "zdb", &[]);
    let client = redis::Client::open(format!("redis://{address}/")).unwrap();
    let mut connection = client.get_connection().unwrap();
    let value: Vec<u8> = (0..300_000_u32).map(|at| (at % 251) as u8).collect();
    let key: String = redis::cmd("SET")
        .arg("key")
        .arg(&value)
        .query(&mut connection)
        .unwrap();
    assert_eq!(key, "key");
    let got: Vec<u8> = redis::cmd("GET").arg("key").query(&mut connection).unwrap();
    assert!(got == value);
    let many: Vec<Option<Vec<u8>>> = redis::cmd("MGET")
        .arg("key")
        .arg("nope")
        .query(&mut connection)
        .unwrap();
    assert!(many[0].as_ref() == Some(&value) && many[1].is_none());
    let names: Vec<String> = redis::cmd("NSLIST").query(&mut connection).unwrap();
    assert_eq!(names, ["default"]);
    let (set, got): (String, String) = redis::pipe()
        .cmd("SET")
        .arg("a")
        .arg("1")
        .cmd("GET")
        .arg("a")
        .query(&mut connection)
        .unwrap();
    assert_eq!((set.as_str(), got.as_str()), ("a", "1"));
}

/// Everything that was acknowledged before SIGKILL is there afterwards, and the remaining socket file does not
/// prevent a restart.
#[test]
fn what_was_acknowledged_survives_a_kill() {
    let mut daemons = daemons();
    let socket = format!("unix:{}", daemons.path("socket"));
    let mut kept = 0_u32;
    for round in 0..3 {
        let name = format!("zdb-{round}");
        let address = serve(&mut daemons, &name, &["--listen", &socket]);
        let mut stream = tcp(&address);
        for number in 0..kept {
            let key = format!("k{number}");
            let value = format!("value {number}");
            let answer = format!("${}\r\n{value}\r\n", value.len());
            exchange(&mut stream, &[&[b"GET", key.as_bytes()]], &answer);
        }
        for _ in 0..50 {
            let key = format!("k{kept}");
            let value = format!("value {kept}");
            let answer = format!("${}\r\n{key}\r\n", key.len());
            exchange(
                &mut stream,
                &[&[b"SET", key.as_bytes(), value.as_bytes()]],
                &answer,
            );
            kept += 1;
        }
        // Send more requests without waiting for replies.
        for number in 0..100 {
            let request = framed(&[b"SET", format!("late {number}").as_bytes(), b"x"]);
            stream.write_all(&request).unwrap();
        }
        daemons.kill(&name);
    }
}

/// Reads one line of a reply; `None` if the connection was closed.
fn line(stream: &mut TcpStream) -> Option<String> {
    let mut line = Vec::new();
    let mut byte = [0];
    while !line.ends_with(b"\r\n") {
        stream.read_exact(&mut byte).ok()?;
        line.push(byte[0]);
    }
    line.truncate(line.len() - 2);
    String::from_utf8(line).ok()
}

#[test]
fn the_admin_password_protects_and_stop_must_be_allowed() {
    let mut daemons = daemons();
    let file = daemons.path("admin");
    fs::write(&file, "boss\n").unwrap();
    let address = serve(
        &mut daemons,
        "zdb",
        &[
            "--admin-file",
            &file,
            "--protect",
            "--allow-stop",
            "--mode",
            "seq",
            "--maxsize",
            "1KiB",
            "--datasize",
            "1MiB",
        ],
    );
    exchange(
        &mut tcp(&address),
        &[
            &[b"NSNEW", b"x"],
            &[b"SET", b"", b"v"],
            &[b"SELECT", b"default", b"boss"],
            &[b"SET", b"", &[b'v'; 1024]],
            &[b"SET", b"", b"v"],
            &[b"STOP"],
            &[b"AUTH", b"boss"],
            &[b"NSSET", b"default", b"mode", b"user"],
            &[b"STOP"],
        ],
        "-Permission denied\r\n-Namespace is in read-only mode\r\n+OK\r\n$8\r\n\0\0\0\0\0\0\0\0\r\n\
         -No space left on this namespace\r\n-Permission denied\r\n+OK\r\n\
         -This server instance is configured to use a single runtime mode\r\n+Stopping\r\n",
    );
    assert_eq!(daemons.wait_end("zdb"), Some(0));
    // A namespace in sequential mode cannot be served in user mode.
    let data = daemons.path("data");
    let serve = ["zdb", "serve", "--data", &data, "--mode", "user"];
    daemons
        .binary()
        .run(serve)
        .fails_naming(&["default", "sequential", "mixed"]);
}

#[test]
fn a_tls_server_refuses_plain_text() {
    let mut daemons = daemons();
    let key = rcgen::KeyPair::generate().unwrap();
    let params = rcgen::CertificateParams::new(vec!["zdb.example".to_owned()]).unwrap();
    let certificate = params.self_signed(&key).unwrap();
    let cert_file = daemons.path("cert.pem");
    let key_file = daemons.path("key.pem");
    fs::write(&cert_file, certificate.pem()).unwrap();
    fs::write(&key_file, key.serialize_pem()).unwrap();
    let address = serve(
        &mut daemons,
        "zdb",
        &["--tls-cert", &cert_file, "--tls-key", &key_file],
    );
    let mut roots = rustls::RootCertStore::empty();
    roots.add(certificate.der().clone()).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let tls = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let config = ClientConfig {
        tls: Some(ClientTls {
            config: Arc::new(tls),
            server_name: "zdb.example".to_owned(),
        }),
        // The server has no password, so any is accepted.
        password: Some(Password::new("none")),
        ..ClientConfig::new(address.clone(), "default")
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let client = ZdbClient::new(config);
        client.set(b"k", "v".into()).await.unwrap();
        assert_eq!(client.get(b"k").await.unwrap().unwrap(), "v");
        let plain = ZdbClient::new(ClientConfig::new(address, "default"));
        assert!(plain.ping().await.is_err());
    });
}

#[test]
fn errors_name_the_mistake() {
    let mut daemons = daemons();
    let address = serve(&mut daemons, "zdb", &[]);
    let data = daemons.path("data");
    let run = |arguments: &[&str]| {
        daemons
            .binary()
            .run([&["zdb", "serve"], arguments].concat())
    };
    run(&["--data", &data, "--listen", "127.0.0.1:0"]).fails_naming(&["in use", &data]);
    let other = daemons.path("other");
    run(&["--data", &other, "--listen", &address]).fails_naming(&[
        "listening on",
        &address,
        "in use",
    ]);
    let photos = daemons.path("photos");
    fs::create_dir(&photos).unwrap();
    fs::write(Path::new(&photos).join("holiday.jpg"), "x").unwrap();
    run(&["--data", &photos]).fails_naming(&[&photos, "holiday.jpg", "empty directory"]);
    // This file was once taken for the socket of a killed server, and deleted.
    let photo = format!("{photos}/holiday.jpg");
    let listen = format!("unix:{photo}");
    run(&["--data", &other, "--listen", &listen]).fails_naming(&[&photo, "not a socket"]);
    assert_eq!(fs::read(&photo).unwrap(), b"x");
    let empty = daemons.path("empty");
    fs::write(&empty, "\n").unwrap();
    run(&["--data", &other, "--admin-file", &empty]).fails_naming(&[&empty, "password"]);
    run(&["--data", &other, "--admin-file", "/nowhere"]).fails_naming(&["/nowhere"]);
    run(&["--data", &empty]).fails_naming(&[&empty]);
    for (arguments, word) in [
        (&["--protect"][..], "--admin-file"),
        (&["--tls-cert", "c.pem"], "--tls-key"),
        (&["--datasize", "1KiB"], "512KiB"),
        (&["--maxsize", "many"], "size"),
        (&["--listen", "9900"], "unix:path"),
        (&["--mode", "sequential"], "seq"),
    ] {
        let arguments = [&["--data", &other][..], arguments].concat();
        run(&arguments).code_is(2).fails_naming(&[word]);
    }
    run(&["--data", &other, "--tls-cert", &empty, "--tls-key", &empty])
        .fails_naming(&[&empty, "certificate"]);
    let help = run(&["--help"]).ok().stdout;
    for option in [
        "--data",
        "--listen",
        "--admin-file",
        "--mode",
        "--allow-stop",
    ] {
        assert!(help.contains(option), "{help}");
    }
}

/// Resident memory of a process in KiB.
fn resident_kib(pid: i32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS:"));
    let number = line.unwrap().split_whitespace().nth(1).unwrap();
    number.parse().unwrap()
}

/// Waits until the resident memory of a process is stable, and returns it.
fn settled_kib(pid: i32) -> u64 {
    let mut last = 0;
    let mut same = 0;
    wait_for("memory to settle", || {
        let now = resident_kib(pid);
        same = if now == last { same + 1 } else { 0 };
        last = now;
        if same >= 5 {
            Ok(now)
        } else {
            Err(format!("{now} KiB"))
        }
    })
}

/// Lists of keys were built before there was room to send them: 100 lists of 7 MiB took 729 MiB.
#[test]
fn unread_replies_use_bounded_memory() {
    const KEYS: usize = 40_000;
    const COST_KIB_MAX: u64 = 256 << 10;
    let mut daemons = daemons();
    let address = serve(&mut daemons, "zdb", &["--sync", "interval"]);
    let pid = daemons.pid("zdb");
    let mut other = tcp(&address);
    for first in (0..KEYS).step_by(1000) {
        let keys = (first..first + 1000).map(|number| format!("{number:0140}"));
        let (asked, answers): (Vec<_>, Vec<_>) = keys
            .map(|key| {
                let set = framed(&[b"SET", key.as_bytes(), b"v"]);
                (set, format!("$140\r\n{key}\r\n"))
            })
            .unzip();
        other.write_all(&asked.concat()).unwrap();
        exchange(&mut other, &[], &answers.concat());
    }
    let before = resident_kib(pid);
    let asking: Vec<TcpStream> = (0..100)
        .map(|_| {
            let mut stream = tcp(&address);
            stream.write_all(&framed(&[b"KSCAN", b"0"])).unwrap();
            stream
        })
        .collect();
    let cost = settled_kib(pid).saturating_sub(before);
    eprintln!("100 lists of {KEYS} keys: {cost} KiB");
    assert!(cost <= COST_KIB_MAX, "{cost} KiB");
    drop(asking);
}

/// Each datafile is an open file. With a limit of 5,120, a server with more datafiles could not start again.
#[test]
fn the_open_file_limit_is_raised_to_the_maximum() {
    let mut daemons = daemons();
    serve(&mut daemons, "zdb", &[]);
    let limits = fs::read_to_string(format!("/proc/{}/limits", daemons.pid("zdb"))).unwrap();
    let line = limits
        .lines()
        .find(|line| line.starts_with("Max open files"));
    let numbers: Vec<&str> = line.unwrap().split_whitespace().skip(3).collect();
    assert_eq!(numbers[0], numbers[1], "{numbers:?}");
}

/// 1,024 connections that each sent part of a request (of a header, a small value, or a large one) cost at most
/// 64 MiB, and other clients are served.
#[test]
fn a_thousand_slow_connections_cost_little_memory() {
    const CONNECTIONS: usize = 1024;
    const COST_KIB_MAX: u64 = 64 << 10;
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).unwrap();
    let mut daemons = daemons();
    let address = serve(&mut daemons, "zdb", &["--connections", "1100"]);
    let pid = daemons.pid("zdb");
    let mut other = tcp(&address);
    exchange(&mut other, &[&[b"PING"]], "+PONG\r\n");
    let before = resident_kib(pid);

    let part = vec![b'v'; 1 << 20];
    let argument = [&b"$8000\r\n"[..], &part[..8000], b"\r\n"].concat();
    let many = argument.repeat(120);
    let mut slow = Vec::new();
    for number in 0..CONNECTIONS {
        let mut stream = tcp(&address);
        let (begun, more): (&[u8], usize) = match number % 4 {
            0 => (b"*3\r\n$3\r\nSET\r\n$2", 0),
            // Small enough to need no separate buffer.
            1 => (b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$16000\r\n", 15_900),
            2 => (b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$8388608\r\n", part.len()),
            // Many arguments, each of them small.
            _ => (b"*1000\r\n", many.len()),
        };
        stream.write_all(begun).unwrap();
        // The server does not read all of it; only what it has read counts.
        stream.set_nonblocking(true).unwrap();
        let bytes = if number % 4 == 3 { &many } else { &part };
        let _ = stream.write(&bytes[..more]);
        slow.push(stream);
    }
    // Wait until the server reads no more.
    let after = settled_kib(pid);
    let cost = after.saturating_sub(before);
    eprintln!("{CONNECTIONS} slow connections: {before} KiB before, {after} KiB after, {cost} KiB");
    assert!(cost <= COST_KIB_MAX, "{cost} KiB");
    exchange(
        &mut other,
        &[&[b"SET", b"key", &part[..4096]], &[b"LENGTH", b"key"]],
        "$3\r\nkey\r\n:4096\r\n",
    );
    drop(slow);
}

/// INFO shows whether replies mean that data is durable. Agents warn if not.
#[test]
fn info_shows_whether_acknowledged_writes_are_durable() {
    let mut daemons = daemons();
    let address = serve(&mut daemons, "zdb", &["--sync", "interval"]);
    let mut stream = tcp(&address);
    stream.write_all(&framed(&[b"INFO"])).unwrap();
    let revision = std::iter::repeat_with(|| line(&mut stream).unwrap())
        .find_map(|lines| Some(lines.split_once("server_revision: ")?.1.to_owned()))
        .unwrap();
    let revision = revision.lines().next().unwrap();
    assert!(
        revision.starts_with("qsfs-") && revision.ends_with("-unsynced"),
        "{revision}"
    );
}

/// Some network and virtual filesystems report no size. Every SET was refused there, as on a full disk.
#[test]
fn a_filesystem_without_a_size_is_not_full() {
    let mut daemons = daemons();
    let data = daemons.path("data");
    fs::create_dir(&data).unwrap();
    // Its size is unlimited, and reported as 0.
    let mounted = std::process::Command::new("mount")
        .args(["-t", "tmpfs", "-o", "size=0", "tmpfs", &data])
        .status();
    if !mounted.is_ok_and(|status| status.success()) {
        skip("only root can mount a filesystem");
        return;
    }
    let address = serve(&mut daemons, "zdb", &[]);
    exchange(
        &mut tcp(&address),
        &[&[b"SET", b"k", b"v"], &[b"GET", b"k"], &[b"DEL", b"k"]],
        "$1\r\nk\r\n$1\r\nv\r\n+OK\r\n",
    );
    assert_eq!(daemons.stop("zdb"), Some(0));
}
