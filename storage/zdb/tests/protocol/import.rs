//! Importing from this project's server, and from one that imitates the original where it differs.

use super::wire::{Raw, Running, framed, plain};
use bytes::Bytes;
use qsfs_zdb::client::Password;
use qsfs_zdb::engine::{Engine, EngineOptions, Mode, Namespace};
use qsfs_zdb::import::{Import, ImportError, ImportOptions, ImportProgress, Imported};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, Mutex};

const FIRST: [u8; 8] = [0; 8];

fn id(number: u64) -> [u8; 8] {
    number.to_le_bytes()
}

fn options(endpoint: &str) -> ImportOptions {
    ImportOptions {
        endpoint: endpoint.to_owned(),
        admin: None,
        passwords: BTreeMap::new(),
        accept_damaged: false,
    }
}

fn open(dir: &Path) -> Engine {
    let options = EngineOptions {
        root: Some(dir.to_owned()),
        ..EngineOptions::default()
    };
    Engine::open(options).unwrap()
}

/// Import into a directory, reopen it, and return the result for each namespace.
fn import(
    running: &Running,
    dir: &Path,
    options: ImportOptions,
) -> Result<(Engine, BTreeMap<String, Imported>), ImportError> {
    let engine = open(dir);
    let imported = running.runtime.block_on(async {
        let import = Import::plan(options).await?;
        import.run(&engine, &|_| {}).await
    })?;
    engine.close();
    drop(engine);
    let imported = imported.into_iter().map(|one| (one.name.clone(), one));
    Ok((open(dir), imported.collect()))
}

/// Keys, times and values.
fn contents(namespace: &Namespace) -> Vec<(Bytes, u32, Bytes)> {
    let keys = namespace.keys_after(None, 10_000).unwrap().keys;
    let row = |key: qsfs_zdb::engine::KeyStat| {
        let value = namespace.get_blocking(&key.key).unwrap().unwrap();
        (key.key, key.timestamp, value)
    };
    let mut all: Vec<_> = keys.into_iter().map(row).collect();
    all.sort();
    all
}

fn assert_same(source: &Engine, copy: &Engine) {
    let names = |engine: &Engine| BTreeSet::from_iter(engine.namespace_names());
    assert_eq!(names(source), names(copy));
    for name in source.namespace_names() {
        let (from, to) = (source.namespace(&name), copy.namespace(&name));
        let (from, to) = (from.unwrap(), to.unwrap());
        assert!(contents(&from) == contents(&to), "{name}");
        assert_eq!(from.settings(), to.settings());
        if from.settings().mode == Mode::Sequential {
            let next = |one: &Namespace| one.usage().unwrap().next_id;
            assert_eq!(next(&from), next(&to), "{name}");
        }
    }
}

/// Namespaces with all kinds of settings.
fn fill(raw: &mut Raw) {
    raw.table(&[
        ("SET plain value 11", "\"plain\""),
        ("NSNEW empty", "+OK"),
        ("NSNEW ids", "+OK"),
        ("NSSET ids mode seq", "+OK"),
        ("NSSET ids password secret", "+OK"),
        ("NSSET ids public 0", "+OK"),
        ("SELECT ids secret", "+OK"),
    ]);
    for number in 0..40_u64 {
        let value = vec![b'v'; usize::try_from(number * 7000).unwrap()];
        let at = (1000 + number).to_string();
        raw.ask(&[b"SET", b"", &value, at.as_bytes()]);
    }
    for gone in [0, 1, 17, 18, 39] {
        assert_eq!(raw.ask(&[b"DEL", &id(gone)]), "+OK");
    }
    // An update uses up an id as well.
    raw.ask(&[b"SET", &id(5), b"newer"]);
    raw.table(&[
        ("NSNEW keys", "+OK"),
        ("NSSET keys maxsize 90000000", "+OK"),
        ("SELECT keys", "+OK"),
        ("SET {00ff0d0a} {0d0a00} 12", "\"\\x00\\xff\\r\\n\""),
        (
            "SET {k*255} \"\" 4000000000",
            &format!("\"{}\"", "k".repeat(255)),
        ),
    ]);
    raw.ask(&[b"SET", b"large", &vec![b'l'; 8 << 20]]);
    raw.table(&[("NSSET keys worm 1", "+OK"), ("SELECT default", "+OK")]);
}

fn with_secret(endpoint: &str) -> ImportOptions {
    let password = ("ids".to_owned(), Password::new("secret"));
    ImportOptions {
        passwords: BTreeMap::from([password]),
        ..options(endpoint)
    }
}

/// Regression test: copying keys one by one assigned new sequential ids, so that zdbfs could not
/// find its blocks.
#[test]
fn an_import_preserves_ids_values_times_and_settings() {
    let running = plain();
    let mut raw = Raw::connect(&running);
    fill(&mut raw);
    let dir = tempfile::tempdir().unwrap();
    let address = running.address.to_string();
    // This project's server never reveals passwords.
    let refused = import(&running, dir.path(), options(&address)).unwrap_err();
    assert!(matches!(refused, ImportError::Passwords { names } if names == ["ids"]));
    let (copy, imported) = import(&running, dir.path(), with_secret(&address)).unwrap();
    assert_same(&running.engine, &copy);
    for one in imported.values() {
        assert_eq!((one.changed, one.unlisted, one.damaged.len()), (0, 0, 0));
    }
    copy.close();
    // Changes since then are copied, including a value of the same size set within the same second.
    raw.table(&[
        ("SELECT ids secret", "+OK"),
        ("SET plain other", "-Invalid key, only update authorized"),
        (
            "SET \"\" last 77",
            "\")\\x00\\x00\\x00\\x00\\x00\\x00\\x00\"",
        ),
        (
            "SET {0300000000000000} small 1003",
            "\"\\x03\\x00\\x00\\x00\\x00\\x00\\x00\\x00\"",
        ),
        ("DEL {0400000000000000}", "+OK"),
        ("SELECT default", "+OK"),
        ("SET plain VALUE 11", "\"plain\""),
        ("NSDEL empty", "+OK"),
        ("NSNEW another", "+OK"),
        ("NSSET another lock 1", "+OK"),
    ]);
    let (copy, imported) = import(&running, dir.path(), with_secret(&address)).unwrap();
    assert_same(&running.engine, &copy);
    assert!(imported["another"].settings.locked);
    raw.say("NSSET another freeze 1");
    copy.close();
    let refused = import(&running, dir.path(), with_secret(&address)).unwrap_err();
    assert!(matches!(refused, ImportError::Frozen { names } if names == ["another"]));
}

#[test]
fn an_interrupted_import_can_be_resumed() {
    let running = plain();
    fill(&mut Raw::connect(&running));
    let dir = tempfile::tempdir().unwrap();
    let address = running.address.to_string();
    for steps in [1, 10, 25, 60] {
        let engine = open(dir.path());
        let done = Mutex::new(0);
        let stop = tokio::sync::Notify::new();
        let on = |progress: ImportProgress<'_>| {
            let mut done = done.lock().unwrap();
            *done += u32::from(matches!(progress, ImportProgress::Done(_)));
            if *done == steps {
                stop.notify_one();
            }
        };
        running.runtime.block_on(async {
            let import = Import::plan(with_secret(&address)).await.unwrap();
            tokio::select! {
                biased;
                () = stop.notified() => {}
                imported = import.run(&engine, &on) => drop(imported.unwrap()),
            }
        });
    }
    let (copy, _) = import(&running, dir.path(), with_secret(&address)).unwrap();
    assert_same(&running.engine, &copy);
}

/// A proxy that imitates the original where it differs and forwards all else to this project's
/// server. KEYCUR contains checksums, NSINFO reveals passwords to a master, and GET returns damaged
/// values.
struct Original {
    engine: Arc<Engine>,
    behind: std::net::SocketAddr,
    damaged: Mutex<BTreeSet<Vec<u8>>>,
}

impl Original {
    fn start(running: &Running) -> (Arc<Self>, String) {
        let original = Arc::new(Self {
            engine: Arc::clone(&running.engine),
            behind: running.address,
            damaged: Mutex::default(),
        });
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let serving = Arc::clone(&original);
        // It ends with the test process.
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let serving = Arc::clone(&serving);
                std::thread::spawn(move || serving.serve(stream));
            }
        });
        (original, address)
    }

    fn serve(&self, stream: TcpStream) -> Option<()> {
        let mut to_us = TcpStream::connect(self.behind).ok()?;
        let mut from_us = BufReader::new(to_us.try_clone().ok()?);
        let mut client = BufReader::new(stream);
        let (mut selected, mut is_master) = ("default".to_owned(), false);
        loop {
            let mut request = request(&mut client)?;
            if is_master {
                request.pop();
            }
            let words: Vec<&[u8]> = request.iter().map(Vec::as_slice).collect();
            to_us.write_all(&framed(&words)).ok()?;
            let mut answer = answer(&mut from_us)?;
            let namespace = || self.engine.namespace(&selected);
            let key = words.get(1).copied().unwrap_or_default();
            match words[0] {
                b"SELECT" => selected = String::from_utf8_lossy(key).into_owned(),
                b"MASTER" => {
                    is_master = true;
                    answer = b"+Hello, master\r\n".to_vec();
                }
                b"INFO" => {
                    let text = String::from_utf8_lossy(&answer);
                    answer = text.replace("qsfs-", "2.0.-").into_bytes();
                }
                b"NSINFO" if is_master => {
                    let name = std::str::from_utf8(key).ok()?;
                    let password = self.engine.namespace(name)?.settings().password;
                    if let Some(password) = password {
                        let text = String::from_utf8_lossy(&answer);
                        let (_, text) = text.split_once("\r\n")?;
                        let text = format!(
                            "{}password_raw: {password}\n",
                            text.trim_end_matches("\r\n")
                        );
                        answer = format!("${}\r\n{text}\r\n", text.len()).into_bytes();
                    }
                }
                b"KEYCUR" if answer.starts_with(b"$") => {
                    let value = namespace()?.get_blocking(key).ok()??;
                    let mut cursor = vec![8, 0, 0, 0, 0];
                    cursor.extend_from_slice(&u32::try_from(value.len()).ok()?.to_le_bytes());
                    cursor.extend_from_slice(&[29, 0, 0, 0]);
                    cursor.extend_from_slice(&crc32c(&value).to_le_bytes());
                    answer = [&b"$17\r\n"[..], &cursor, b"\r\n"].concat();
                }
                b"GET" if self.damaged.lock().ok()?.contains(key) => {
                    let at = answer.len() - 3;
                    answer[at] ^= 1;
                }
                b"CHECK" if self.damaged.lock().ok()?.contains(key) => answer = b":0\r\n".to_vec(),
                _ => {}
            }
            client.get_mut().write_all(&answer).ok()?;
        }
    }
}

/// CRC-32C as in the original, computed bit by bit.
fn crc32c(bytes: &[u8]) -> u32 {
    bytes.iter().fold(0, |crc, byte| {
        (0..8).fold(crc ^ u32::from(*byte), |crc, _| {
            (crc >> 1) ^ (0x82F6_3B78 * (crc & 1))
        })
    })
}

fn line(from: &mut impl BufRead) -> Option<(String, usize)> {
    let mut line = String::new();
    from.read_line(&mut line).ok().filter(|bytes| *bytes > 0)?;
    let number = line[1..].trim().parse().unwrap_or(0);
    Some((line, number))
}

fn request(from: &mut impl BufRead) -> Option<Vec<Vec<u8>>> {
    let (_, count) = line(from)?;
    let word = |_| {
        let (_, bytes) = line(from)?;
        let mut word = vec![0; bytes + 2];
        from.read_exact(&mut word).ok()?;
        word.truncate(bytes);
        Some(word)
    };
    (0..count).map(word).collect()
}

/// Read a complete answer.
fn answer(from: &mut impl BufRead) -> Option<Vec<u8>> {
    let (head, number) = line(from)?;
    let mut bytes = head.into_bytes();
    match bytes[0] {
        b'$' if bytes[1] != b'-' => {
            let mut value = vec![0; number + 2];
            from.read_exact(&mut value).ok()?;
            bytes.extend(value);
        }
        b'*' => {
            for _ in 0..number {
                bytes.extend(answer(from)?);
            }
        }
        _ => {}
    }
    Some(bytes)
}

#[test]
fn passwords_and_checksums_of_the_original_are_used() {
    let running = plain();
    let mut raw = Raw::connect(&running);
    fill(&mut raw);
    let (original, address) = Original::start(&running);
    let dir = tempfile::tempdir().unwrap();
    let (copy, _) = import(&running, dir.path(), options(&address)).unwrap();
    assert_same(&running.engine, &copy);
    copy.close();
    // A value that was damaged after it was copied stays in the copy. One that was never copied is
    // missing until damaged values are accepted.
    raw.say("SET rotten new");
    original
        .damaged
        .lock()
        .unwrap()
        .extend([b"plain".to_vec(), b"rotten".to_vec()]);
    let (copy, imported) = import(&running, dir.path(), options(&address)).unwrap();
    assert_eq!(imported["default"].damaged, ["rotten"]);
    let value = |copy: &Engine, key: &[u8]| {
        let namespace = copy.namespace("default").unwrap();
        namespace.get_blocking(key).unwrap()
    };
    assert_eq!(value(&copy, b"plain").unwrap(), "value");
    assert_eq!(value(&copy, b"rotten"), None);
    assert_eq!(imported["default"].unlisted, 0);
    copy.close();
    let accepting = ImportOptions {
        accept_damaged: true,
        ..options(&address)
    };
    let (copy, imported) = import(&running, dir.path(), accepting).unwrap();
    assert_eq!(imported["default"].damaged, ["rotten"]);
    assert_eq!(value(&copy, b"rotten").unwrap(), "nev");
    assert_eq!(value(&copy, b"plain").unwrap(), "value");
    assert_eq!(
        copy.namespace("ids").unwrap().get_blocking(&FIRST).unwrap(),
        None
    );
}
