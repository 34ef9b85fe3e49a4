//! `qsfs zdb import`.

use super::*;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Starts a proxy to a server that stops forwarding replies after `until` bytes, and returns its address.
fn forward(to: &str, until: &Arc<AtomicUsize>) -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let to = to.to_owned();
    let until = Arc::clone(until);
    let passed = Arc::new(AtomicUsize::new(0));
    // The thread ends with the test process.
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(server) = TcpStream::connect(&to) else {
                continue;
            };
            let mut from_client = client.try_clone().unwrap();
            let mut to_server = server.try_clone().unwrap();
            std::thread::spawn(move || {
                let _ = std::io::copy(&mut from_client, &mut to_server);
                let _ = to_server.shutdown(std::net::Shutdown::Both);
            });
            let until = Arc::clone(&until);
            let passed = Arc::clone(&passed);
            std::thread::spawn(move || {
                let mut from_server = server;
                let mut to_client = client;
                let mut bytes = vec![0; 64 << 10];
                while let Ok(read @ 1..) = from_server.read(&mut bytes) {
                    while passed.load(Ordering::Relaxed) > until.load(Ordering::Relaxed) {
                        std::thread::sleep(Duration::from_millis(10));
                    }
                    passed.fetch_add(read, Ordering::Relaxed);
                    if to_client.write_all(&bytes[..read]).is_err() {
                        return;
                    }
                }
            });
        }
    });
    address
}

/// Copying by hand, as the documentation once advised, gave sequential keys new ids, so zdbfs did not find its
/// blocks.
#[test]
fn an_interrupted_import_continues_and_keeps_all_ids() {
    const VALUES: usize = 60;
    let mut daemons = daemons();
    let address = serve(&mut daemons, "source", &[]);
    let mut source = tcp(&address);
    exchange(
        &mut source,
        &[
            &[b"NSNEW", b"blocks"],
            &[b"NSSET", b"blocks", b"mode", b"seq"],
            &[b"NSSET", b"blocks", b"password", b"secret"],
            &[b"SELECT", b"blocks", b"secret"],
        ],
        "+OK\r\n+OK\r\n+OK\r\n+OK\r\n",
    );
    for number in 0..VALUES {
        let value = vec![u8::try_from(number).unwrap(); 500_000];
        let id = (number as u64).to_le_bytes();
        source.write_all(&framed(&[b"SET", b"", &value])).unwrap();
        exchange(
            &mut source,
            &[],
            &format!("$8\r\n{}\r\n", std::str::from_utf8(&id).unwrap()),
        );
    }
    let gone = 1_u64.to_le_bytes();
    let last = (VALUES as u64 - 1).to_le_bytes();
    exchange(
        &mut source,
        &[&[b"DEL", &gone], &[b"DEL", &last]],
        "+OK\r\n+OK\r\n",
    );

    let copy = daemons.path("copy");
    let passwords = daemons.path("passwords");
    let until = Arc::new(AtomicUsize::new(20_000_000));
    let from = forward(&address, &until);
    let arguments = ["zdb", "import", &from, "--data", &copy];
    daemons
        .binary()
        .run(arguments)
        .fails_naming(&["blocks", "--passwords", "--admin-file"]);
    fs::write(&passwords, "blocks = \"secret\"\n").unwrap();
    let arguments = [&arguments[..], &["--passwords", &passwords]].concat();
    daemons.start("import", &arguments);
    let blocks = Path::new(&copy).join("namespaces/blocks");
    wait_for("a part to be copied", || {
        let files = fs::read_dir(&blocks).map_err(|error| error.to_string())?;
        let sizes = files.flatten().filter_map(|file| file.metadata().ok());
        let bytes: u64 = sizes.map(|file| file.len()).sum();
        if bytes > 5_000_000 {
            Ok(())
        } else {
            Err(format!("{bytes} bytes"))
        }
    });
    daemons.kill("import");
    let serve_copy = ["zdb", "serve", "--data", &copy, "--listen", "127.0.0.1:0"];
    daemons.binary().run(serve_copy).fails_naming(&[
        "not a complete copy",
        "qsfs zdb import",
        &from,
    ]);
    until.store(usize::MAX, Ordering::Relaxed);
    let done = daemons.binary().run(&arguments).ok().stdout;
    assert!(
        done.contains("blocks") && done.contains("58") && done.contains("qsfs zdb serve"),
        "{done}"
    );

    let mut stream = tcp(&daemons.serve_zdb("copy", "copy", &[]));
    exchange(
        &mut stream,
        &[&[b"SELECT", b"blocks", b"secret"]],
        "+OK\r\n",
    );
    for number in 0..VALUES {
        let id = (number as u64).to_le_bytes();
        stream.write_all(&framed(&[b"GET", &id])).unwrap();
        let head = line(&mut stream).unwrap();
        if id == gone || id == last {
            assert_eq!(head, "$-1");
            continue;
        }
        assert_eq!(head, "$500000");
        let mut value = vec![0; 500_002];
        stream.read_exact(&mut value).unwrap();
        assert!(
            value[..500_000]
                .iter()
                .all(|byte| usize::from(*byte) == number)
        );
    }
    // New ids continue after the last one ever assigned.
    exchange(
        &mut stream,
        &[&[b"SET", b"", b"next"]],
        "$8\r\n<\0\0\0\0\0\0\0\r\n",
    );
    // Another import would delete what was written since, so it is refused.
    daemons
        .binary()
        .run(&arguments)
        .fails_naming(&["already been served", "new directory"]);
}
