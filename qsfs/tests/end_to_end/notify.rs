//! Findings that are sent to a webhook or a command.

use crate::filled_cluster::assert_has;
use crate::harness::{daemons, patient_cluster};
use crate::homes::machine::{INIT, Machine, Site, join};
use parking_lot::Mutex;
use qsfs_jepsen_tests::binary::{COMMAND_DEADLINE, run_within};
use qsfs_jepsen_tests::dev_cluster::shell;
use qsfs_jepsen_tests::wait::{holds, wait_for};
use qsfs_jepsen_tests::wait_for_success;
use rustls::pki_types::PrivateKeyDer;
use serde_json::Value;
use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

const SECRET: &str = "/hooks/s3cret?key=s3cret";

/// A webhook on the loopback interface. It keeps the messages that it has answered with success.
struct Hook {
    url: String,
    status: Arc<AtomicU16>,
    messages: Arc<Mutex<Vec<Value>>>,
}

fn answer(stream: impl Read + Write, status: u16, messages: &Mutex<Vec<Value>>) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    let lines = (&mut reader).lines().map_while(Result::ok);
    let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    let length = head
        .iter()
        .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.ok_or(io::ErrorKind::InvalidData)?];
    reader.read_exact(&mut body)?;
    let status = if head[0] == format!("POST {SECRET} HTTP/1.1") {
        status
    } else {
        404
    };
    if status == 200 {
        messages.lock().push(serde_json::from_slice(&body)?);
    }
    write!(
        reader.get_mut(),
        "HTTP/1.1 {status} X\r\nlocation: {SECRET}\r\nretry-after: 2\r\ncontent-length: 0\r\n\r\n"
    )?;
    reader.get_mut().flush()
}

/// Returns the message itself and its findings, as far as they have this event and this name.
fn reported<'a>(
    message: &'a Value,
    event: &'a str,
    name: &'a str,
) -> impl Iterator<Item = &'a Value> {
    let findings = message["findings"].as_array().into_iter().flatten();
    let all = std::iter::once(message).chain(findings);
    all.filter(move |one| one["event"] == event && one["name"] == name)
}

fn text_of(message: &Value) -> &str {
    message["text"].as_str().expect("a text")
}

impl Hook {
    fn open(tls: Option<Arc<rustls::ServerConfig>>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let scheme = if tls.is_some() { "https" } else { "http" };
        let hook = Self {
            url: format!(
                "{scheme}://{}{SECRET}",
                listener.local_addr().expect("an address")
            ),
            status: Arc::new(200.into()),
            messages: Arc::default(),
        };
        let status = Arc::clone(&hook.status);
        let messages = Arc::clone(&hook.messages);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let status = status.load(Ordering::Relaxed);
                let _ = match &tls {
                    None => answer(stream, status, &messages),
                    Some(tls) => {
                        let session =
                            rustls::ServerConnection::new(Arc::clone(tls)).expect("a session");
                        answer(rustls::StreamOwned::new(session, stream), status, &messages)
                    }
                };
            }
        });
        hook
    }

    fn received(&self, event: &str, name: &str) -> Vec<Value> {
        let mut messages = self.messages.lock().clone();
        messages.retain(|message| reported(message, event, name).next().is_some());
        messages
    }

    fn wait(&self, event: &str, name: &str) -> Value {
        wait_for(&format!("{event} {name}"), || {
            self.received(event, name)
                .pop()
                .ok_or_else(|| format!("{:?}", self.messages.lock()))
        })
    }

    /// Waits for a message that has this value in a field. Other messages of that name may come before or after it.
    fn wait_with(&self, event: &str, name: &str, field: &str, value: &str) {
        wait_for(&format!("{event} {name} with {field} {value}"), || {
            let messages = self.received(event, name);
            let has_come = messages.iter().any(|message| {
                message[field] == value
                    || reported(message, event, name).any(|one| one[field] == value)
            });
            holds(has_come, format!("{:?}", self.messages.lock()))
        });
    }
}

#[test]
fn one_node_sends_and_no_failure_loses_a_message() {
    let hook = Hook::open(None);
    let Some(cluster) = patient_cluster(&format!("--notify {} --notify-after 1s", hook.url)) else {
        return;
    };
    wait_for("all nodes to know each other", || {
        let processes = cluster.run("version --all --json").stdout;
        holds(processes.matches("metad-").count() >= 3, processes)
    });
    cluster.run("volume set dev --retain 10m").ok();
    let sender = hook.wait("audit", "retention")["node"]
        .as_str()
        .expect("a name")
        .to_owned();
    cluster.run("volume set dev --retain 1m").ok();
    assert_eq!(hook.wait("began", "PROTECTION_ENDING")["subject"], "dev");

    // Each node reports that its delivery fails, and then the next node tries.
    hook.status.store(500, Ordering::Relaxed);
    assert_eq!(hook.received("began", "PROTECTION_ENDING").len(), 1);
    cluster.run("volume set dev --retain 10m").ok();
    wait_for("the doctor to see the failure", || {
        let output = cluster.run("doctor").stdout;
        assert!(!output.contains("s3cret"), "{output}");
        holds(
            output.contains("notifications are not delivered") && output.contains("500"),
            output,
        )
    });
    hook.status.store(200, Ordering::Relaxed);
    hook.wait("ended", "PROTECTION_ENDING");

    // A node that needed more than a second to start was reported as down, too.
    hook.messages.lock().clear();
    cluster.kill(&[&sender]);
    hook.wait_with("began", "METAD_DOWN", "subject", &sender);
    let mut others = ["metad-1", "metad-2", "metad-3"]
        .into_iter()
        .filter(|name| *name != sender);
    let second = others.next().expect("three nodes");
    let last = others.next().expect("three nodes");
    cluster.kill(&[second]);
    hook.wait_with("began", "NO_QUORUM", "node", last);
    cluster.start_again(&[&sender, second]);
    hook.wait("ended", "NO_QUORUM");
    hook.wait_with("ended", "METAD_DOWN", "subject", &sender);
    assert!(!cluster.logs().contains("s3cret"));
}

#[test]
fn a_follower_runs_its_command_and_a_restart_repeats_nothing() {
    let mut daemons = daemons();
    shell(
        daemons.base(),
        r#"printf '#!/bin/sh\ncat >> "$0.log"\n' > 'tell me'; chmod +x 'tell me'"#,
    );
    let (_, _, admin) = daemons.bootstrap("m1", &[]);
    daemons.join_metad("m2", "par", &admin.create_token("metad"));
    admin.wait_status("two voters", |status| status.quorum.voters == 2);
    let program = daemons.path("tell me");
    daemons.stop("m2");
    daemons.serve(
        "metad",
        "m2",
        &["--notify-command", &program, "--notify-after", "500ms"],
    );
    let count = |event: &str, name: &str| {
        let log = std::fs::read_to_string(format!("{program}.log")).unwrap_or_default();
        let messages = log
            .lines()
            .filter_map(|line| serde_json::from_str::<Value>(line).ok());
        messages
            .filter(|message| reported(message, event, name).next().is_some())
            .count()
    };
    wait_for("the finding", || {
        holds(count("began", "METAD_FEW") == 1, daemons.log("m2"))
    });

    daemons.stop("m2");
    daemons.serve("metad", "m2", &[]);
    admin
        .run(["metad", "notify-test", "--data", &daemons.path("m2")])
        .ok();
    assert_eq!(count("test", "test"), 1);
    daemons.join_metad("m3", "fra", &admin.create_token("metad"));
    wait_for("its end", || {
        holds(count("ended", "METAD_FEW") == 1, daemons.log("m2"))
    });
    assert_eq!(count("began", "METAD_FEW"), 1);
}

#[test]
fn a_test_message_needs_a_trusted_certificate_and_follows_no_redirection() {
    let mut daemons = daemons();
    let certificate = |file: &str| {
        // As from `openssl req -x509`, the certificate calls itself an authority.
        let mut parameters =
            rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).expect("a name");
        parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let signing_key = rcgen::KeyPair::generate().expect("a key");
        let cert = parameters.self_signed(&signing_key).expect("a certificate");
        std::fs::write(daemons.path(file), cert.pem()).expect("a file");
        rcgen::CertifiedKey { cert, signing_key }
    };
    certificate("other.pem");
    let own = certificate("own.pem");
    let classical = rustls::crypto::CryptoProvider {
        kx_groups: vec![rustls::crypto::aws_lc_rs::kx_group::SECP256R1],
        ..rustls::crypto::aws_lc_rs::default_provider()
    };
    let config = rustls::ServerConfig::builder_with_provider(classical.into())
        .with_protocol_versions(&[&rustls::version::TLS12])
        .expect("a version")
        .with_no_client_auth()
        .with_single_cert(
            vec![own.cert.der().clone()],
            PrivateKeyDer::Pkcs8(own.signing_key.serialize_der().into()),
        );
    let hook = Hook::open(Some(config.expect("a server").into()));
    std::fs::write(daemons.path("url"), format!("{}\r\n", hook.url)).expect("a file");
    let binary = daemons.binary().clone();
    let base = daemons.base().to_owned();
    let test_node = |data: &str, roots: &str| {
        let mut command = binary.command();
        command
            .args(["metad", "notify-test", "--data"])
            .arg(base.join(data))
            .arg("--notify-file")
            .arg(base.join("url"))
            .env("SSL_CERT_FILE", base.join(roots));
        let output = run_within(&mut command, COMMAND_DEADLINE);
        assert!(!format!("{output:?}").contains("s3cret"), "{output:?}");
        output
    };
    let test = |roots: &str| test_node("none", roots);
    test("other.pem").fails_naming(&["does not trust its certificate", "SSL_CERT_FILE"]);
    test("own.pem").ok();
    hook.status.store(307, Ordering::Relaxed);
    test("own.pem").fails_naming(&["307", "redirects"]);
    hook.status.store(429, Ordering::Relaxed);
    test("own.pem").fails_naming(&["429", "a pause of 2 s"]);
    assert_eq!(hook.received("test", "test").len(), 1);

    // The certificates of the shell counted, although the node trusts others.
    hook.status.store(200, Ordering::Relaxed);
    daemons.bootstrap("m1", &[]);
    wait_for("the start of the node", || {
        let noted = base.join("m1/notify.trust");
        holds(noted.exists(), "it has not noted what it trusts")
    });
    daemons.stop("m1");
    test_node("m1", "own.pem").fails_naming(&["SSL_CERT_FILE"]);
    let mut serve = binary.command();
    serve
        .args(["metad", "serve", "--metrics=off", "--web=off", "--data"])
        .arg(base.join("m1"))
        .env("SSL_CERT_FILE", base.join("own.pem"));
    let mut node = serve.spawn().expect("a node");
    wait_for_success("the trust of the node", || test_node("m1", "other.pem"));
    node.kill().expect("it runs");
    node.wait().expect("it ends");
}

/// A URL without its scheme stopped the only voter, and `notify-test` then sent to the former one.
#[test]
fn a_slip_in_the_options_stops_no_node_and_the_regular_message_goes_on() {
    let hook = Hook::open(None);
    let mut daemons = daemons();
    let commented = format!("{} # phone", hook.url);
    let options = [
        "--notify",
        &commented,
        "--notify-after",
        "500ms # soon",
        "--notify-every",
        "2s",
    ];
    let (_, _, admin) = daemons.bootstrap("m1", &options);
    let data = daemons.path("m1");
    let test = || admin.run(["metad", "notify-test", "--data", &data]);
    assert_has(
        text_of(&hook.wait("report", "report")),
        &["Are my files safe?", "comes every 2 s"],
    );
    let doctor = admin.run(["doctor"]).stdout;
    assert_has(
        &doctor,
        &[
            "Messages go to 127.0.0.1:",
            "Only the missing regular message",
        ],
    );
    assert!(!doctor.contains("s3cret"), "{doctor}");

    for (option, value, words) in [
        ("--notify", "127.0.0.1:8080/s3cret", "https://HOST/PATH"),
        ("--notify-command", "/no/such/s3cret", "no executable file"),
        ("--notify-every", "s3cret", "QSFS_NOTIFY_EVERY"),
    ] {
        daemons.stop("m1");
        hook.messages.lock().clear();
        daemons.serve("metad", "m1", &[option, value]);
        let status = admin.wait_status("the slip", |status| {
            let mut findings = status.findings.iter();
            findings.any(|finding| finding.name == "NOTIFY_BROKEN" && finding.text.contains(words))
        });
        test().fails_naming(&["refused a setting", words]);
        hook.wait("report", "report");
        // Only a finding that was sent gets a message when it ends. It lasts through the further slips.
        if option == "--notify" {
            hook.wait("began", "NOTIFY_BROKEN");
        }
        assert!(!format!("{status:?} {}", daemons.log("m1")).contains("s3cret"));
    }

    daemons.stop("m1");
    daemons.serve("metad", "m1", &["--notify-every", "off"]);
    hook.wait("ended", "NOTIFY_BROKEN");
    test().ok();
    assert!(
        !admin
            .run(["doctor"])
            .stdout
            .contains("also when all is well")
    );
}

/// Shuts a machine down, and starts it again with this webhook.
fn restart_with(machine: &mut Machine, hook: &Hook) {
    machine.shut_down();
    let settings = format!("url = \"{}\"\nafter_ms = 8000\n", hook.url);
    std::fs::write(machine.dir().join("data/metad/notify.toml"), settings).expect("a file");
    machine.power_on();
}

/// One dead disk sent four messages, and the message about a dead main home had only the error of a connection.
#[test]
fn a_dead_disk_and_a_dead_main_home_are_one_message_each_in_the_words_of_the_page() {
    let Some(site) = Site::new() else {
        return;
    };
    let hook = Hook::open(None);
    let [mut ams, mut par] = ["ams", "par"].map(|name| site.machine(name));
    let token = ams.set_up_server(INIT);
    par.set_up_server(&join(&token, "par"));
    ams.run("volume set photos --policy 2+2 --survive location=1 --apply")
        .ok();
    shell(&ams.mount(), "head -c 3M /dev/urandom > photo");
    ams.run("sync @-mount").ok();
    restart_with(&mut ams, &hook);
    wait_for("the doctor to miss the second home", || {
        let doctor = ams.run("doctor").stdout;
        holds(doctor.contains("On par at par, repeat"), doctor)
    });
    restart_with(&mut par, &hook);
    // The photo may have been pushed as 1+1, without a shard on the disk that will die.
    ams.qsfs.wait_status("full protection", |status| {
        let volume = &status.volumes[0];
        status.findings.is_empty() && volume.loss_budget.locations == 1 && volume.to_reencode == 0
    });
    let about_disks = || {
        let mut messages = hook.messages.lock().clone();
        let first = messages
            .iter()
            .position(|message| message["name"] == "BACKEND_DOWN");
        messages.split_off(first.expect("a message about the disk"))
    };

    let [disk, unplugged] = ["b/qsfs", "unplugged"].map(|name| par.dir().join(name));
    std::fs::rename(&disk, &unplugged).expect("a directory");
    let dead = hook.wait("began", "BACKEND_DOWN");
    assert_eq!(
        reported(&dead, "began", "POLICY_BELOW").count(),
        1,
        "{dead}"
    );
    let words = [
        "b/qsfs on par at par",
        "All files can be read",
        "qsfs backend replace",
    ];
    assert_has(text_of(&dead), &words);
    std::fs::rename(&unplugged, &disk).expect("a directory");
    let well = hook.wait("ended", "BACKEND_DOWN");
    assert_has(
        text_of(&well),
        &["All is well again", "answers again", "Yes."],
    );
    assert_eq!(about_disks(), [dead, well]);

    hook.messages.lock().clear();
    ams.shut_down();
    let dead = hook.wait("began", "NO_QUORUM");
    let words = [
        "the machine ams at ams",
        "your files are at par",
        "`qsfs takeover` at par",
    ];
    assert_has(text_of(&dead), &words);
    // The second home repeats what the lost sender may not have sent in its last two minutes.
    let mut messages = hook.messages.lock().clone();
    messages.retain(|message| message["name"] != "BACKEND_DOWN");
    assert_eq!(messages, [dead]);
    par.run("takeover --data @/data --apply").ok();
    hook.wait_with("audit", "takeover", "subject", "cluster");
}
