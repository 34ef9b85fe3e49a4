//! The guide for a stolen metadata node, under load and with one machine away, and the recoveries afterwards.

mod connections;
mod released;
mod thief;

use crate::filled_cluster::assert_has;
use crate::manual_cluster::ManualCluster;
use qsfs_jepsen_tests::binary::tool;
use qsfs_jepsen_tests::daemons::printed_tokens;
use qsfs_jepsen_tests::dev_cluster::{shell, skip_reason};
use qsfs_jepsen_tests::wait::holds;
use qsfs_jepsen_tests::{CommandOutput, wait_for, wait_for_success};
use qsfs_metad::label::{ClusterLabel, key_of};
use qsfs_proto::api::{Role, Secret};
use qsfs_proto::client::Timing;
use qsfs_proto::context::Context;
use qsfs_proto::join::{Joiner, join};
use qsfs_proto::ticket::{Ticket, TicketUse};
use qsfs_proto::token::JoinToken;
use qsfs_volume::kit::RecoveryKit;
use qsfs_zstor::id::ClientId;
use qsfs_zstor::random::os_rng;
use serde_json::Value;
use std::fs;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use tokio::runtime::Runtime;

const PAGE: &str = include_str!("../../../docs/guide/replace-authority.md");

/// Returns the command of the guide that begins with these words.
fn guide(start: &str) -> &'static str {
    let mut commands = PAGE.lines().filter_map(|line| line.strip_prefix("qsfs "));
    commands.find(|command| command.starts_with(start)).unwrap()
}

/// Three machines with a metadata node and an agent each. A laptop writes the volume, and a reader has only the kit.
struct Machines {
    cluster: ManualCluster,
    runtime: Runtime,
}

impl Machines {
    fn start(signatures: &str) -> Self {
        let mut cluster =
            ManualCluster::with_three_nodes(&format!("--signatures {signatures} --down-after 20s"));
        for (name, location) in [("a1", "ams"), ("a2", "par"), ("a3", "fra")] {
            cluster.join_agent(name, location, 1, &[]);
        }
        cluster.wait_for(3, 3);
        let test = Self {
            cluster,
            runtime: Runtime::new().unwrap(),
        };
        test.admin(
            "volume create photos --policy 2+1 --retain 12m --push-interval 1s --kit ~/photos.kit",
        );
        test.shell("mkdir mnt read expected && cp photos.kit reader.kit");
        let token = test.cluster.qsfs.create_token("client");
        test.run(&format!("--cluster ~/laptop.toml client join {token}"))
            .ok();
        test.run(
            "--cluster ~/laptop.toml mount photos ~/mnt --kit ~/photos.kit --state-dir ~/laptop",
        )
        .ok();
        test.shell("head -c 1000000 /dev/urandom | tee expected/first > mnt/first");
        test.admin("sync ~/mnt");
        test.run("mount photos ~/read -o ro --kit ~/reader.kit --state-dir ~/reader")
            .ok();
        test.wait_for_label();
        test
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.path(name).into()
    }

    fn shell(&self, line: &str) -> String {
        shell(self.cluster.daemons.base(), line)
    }

    /// Runs a command on a machine without a cluster file. `~` is the directory of the test.
    fn run(&self, line: &str) -> CommandOutput {
        let line = line.replace("~/", &self.cluster.path(""));
        self.cluster.daemons.binary().run(line.split_whitespace())
    }

    fn admin(&self, line: &str) -> String {
        wait_for_success(line, || self.run(&format!("--cluster ~/m1.toml {line}"))).stdout
    }

    fn context(&self) -> Context {
        Context::load(&self.path("m1.toml")).unwrap()
    }

    fn wait_for_label(&self) {
        self.cluster
            .qsfs
            .wait_status("a label that the kit opens", |status| {
                status.volumes[0].kit_recovers_cluster
            });
    }

    /// Lists the ids of all nodes, the first retained state and the first event.
    fn what_must_stay(&self) -> String {
        let metad = self
            .context()
            .client(ClientId::random(&mut os_rng()))
            .unwrap();
        wait_for("a retained state", || {
            self.runtime.block_on(async {
                let members: Vec<_> = metad
                    .members()
                    .await?
                    .into_iter()
                    .map(|member| (member.id, member.name))
                    .collect();
                let volume = metad.volumes().await?[0].id;
                let state = metad
                    .history(volume)
                    .await?
                    .first()
                    .map(|state| (state.number, state.head));
                let state = state.ok_or_else(|| anyhow::anyhow!("there is none"))?;
                anyhow::Ok(format!(
                    "{:?}",
                    (
                        members,
                        metad.agents().await?,
                        state,
                        &metad.audit(0, 0).await?[0]
                    )
                ))
            })
        })
    }

    fn follow(&self, token: &str, options: &str) -> CommandOutput {
        fs::write(
            self.path("token"),
            format!("\u{feff}token: {}\r\n", token.to_uppercase()),
        )
        .unwrap();
        self.run(&format!(
            "{} {options}",
            guide("certificate follow").replace("FILE", "~/token")
        ))
    }

    fn token(&self, role: &str) -> String {
        self.admin(&format!(
            "--local-admin={} token create --role {role}",
            self.cluster.path("m1")
        ))
        .trim()
        .to_owned()
    }

    /// Lets a command fail when it has changed the directory of a node, which must not start then.
    fn interrupt(&self, node: &str, command: impl FnOnce() -> CommandOutput) {
        let obstacle = self.path(node).join("node.toml.new");
        fs::create_dir(&obstacle).unwrap();
        command().fails_naming(&["node.toml"]);
        fs::remove_dir(obstacle).unwrap();
        self.run(&format!("metad serve --data ~/{node}"))
            .fails_naming(&["was interrupted"]);
    }

    /// Follows the guide on all machines but the third, which goes on under the old authority. The second agent is
    /// never stopped.
    fn replace_authority(&mut self, signatures: &str) {
        for name in ["m2", "m1", "a1"] {
            self.cluster.daemons.stop(name);
        }
        let replace = guide("certificate replace-authority").replace("ml-dsa", signatures);
        let replace = format!("--cluster ~/m1.toml {replace} --data ~/m1 --data ~/a1");
        self.interrupt("m1", || self.run(&replace));
        let tokens = printed_tokens(self.run(&replace).ok().stdout.lines(), "metad");
        self.cluster.daemons.serve("metad", "m1", &[]);
        self.cluster.daemons.serve("agent", "a1", &[]);
        let second = "--data ~/m2 --data ~/a2";
        self.interrupt("m2", || self.follow(&tokens[0], second));
        self.follow(&tokens[1], second).ok();
        self.cluster.daemons.serve("metad", "m2", &[]);
        let followed = self.follow(&self.token("client"), "--cluster ~/laptop.toml");
        assert!(!followed.ok().stdout.contains("restart"));
        // `qsfs join --kit` writes such a cluster file.
        let kit = RecoveryKit::load(&self.path("reader.kit")).unwrap();
        kit.context().save(&self.path("friend.toml")).unwrap();
        let followed = self.follow(
            &self.token("client --volume photos"),
            "--cluster ~/friend.toml",
        );
        assert_has(&followed.ok().stdout, &["must be mounted again"]);
        self.cluster.wait_for(2, 2);
        self.follow(&tokens[1], second).ok();
        self.admin(
            &guide("key")
                .replace(" photos.", " ~/photos.")
                .replace(" photos-", " ~/photos-"),
        );
        self.shell("cp photos-renewed.kit reader.kit");
        assert_has(
            &self.admin(guide("audit")),
            &["replaced the authority", signatures],
        );
        self.admin(guide("heal"));
    }

    /// Whether the web page takes a login that was made with the key in this directory.
    fn web_page_accepts(&self, data: &str) -> bool {
        let shown: Value = serde_json::from_str(&self.admin("web --json")).unwrap();
        let (start, _) = shown["web"]["link"]
            .as_str()
            .unwrap()
            .rsplit_once(['?', '='])
            .unwrap();
        let start = &shown["web"]["link"].as_str().unwrap()[..=start.len()];
        let ticket = Ticket {
            peer: self.context().identity().peer().clone(),
            name: "thief".into(),
            issued_ms: qsfs_proto::clock::now_ms(),
        };
        let link = start.to_owned()
            + &ticket.sign(
                &qsfs_metad::authority(&self.path(data)).unwrap(),
                TicketUse::Link,
            );
        let answer = tool(&self.path(""), "curl", &["-sik", "--noproxy", "*", &link]).ok();
        answer.stdout.to_lowercase().contains("set-cookie")
    }

    /// The thief has made this token before the replacement, and has the secrets that the stolen node has stored.
    fn assert_thief_is_shut_out(&self, token: &JoinToken) {
        let stolen = qsfs_metad::authority(&self.path("stolen")).unwrap();
        let ManualCluster { metads, agents, .. } = &self.cluster;
        let admin = self.context().with_endpoints(metads[..2].to_vec());
        self.runtime.block_on(thief::assert_shut_out(
            &stolen,
            &admin,
            &metads[..2],
            &agents[..2],
        ));
        assert!(self.web_page_accepts("m1") && !self.web_page_accepts("stolen"));

        let forged = self.thief_token();
        assert_eq!(forged.secret(), token.secret());
        let joiner = Joiner {
            role: Role::Metad,
            name: "m3".into(),
            location: "fra".into(),
            address: metads[2].clone(),
        };
        let refusal = self.runtime.block_on(join(&forged, joiner)).unwrap_err();
        assert_has(&refusal.to_string(), &["unknown token"]);

        self.wait_for_label();
        let stolen_key = key_of(&stolen.key_pem().0);
        let old =
            ClusterLabel::open(&fs::read(self.path("old-label")).unwrap(), &stolen_key).unwrap();
        let volume = RecoveryKit::load(&self.path("photos.kit"))
            .unwrap()
            .volume_id;
        let Secret(secret) = old
            .state()
            .volume_recovery(volume)
            .unwrap()
            .label_secret()
            .unwrap();
        let label = fs::read(self.path("a1-disk1/qsfs-label")).unwrap();
        for key in [stolen_key, key_of(&secret)] {
            assert!(ClusterLabel::open(&label, &key).is_none());
        }
    }

    /// Returns a token for the present authority that always has the same secret.
    fn thief_token(&self) -> JoinToken {
        let admin = self.context();
        let fingerprint = admin.identity().authority().fingerprint;
        JoinToken::new(
            Role::Metad,
            admin.cluster(),
            fingerprint,
            self.cluster.metads[..1].to_vec(),
            &mut <rand_09::rngs::StdRng as rand_09::SeedableRng>::seed_from_u64(1),
        )
        .unwrap()
    }

    /// Copies a node, and uses its key to prepare a token with which a node can join.
    fn steal(&mut self) -> JoinToken {
        self.run("metad backup --data ~/m1 --to ~/old.backup").ok();
        self.cluster.daemons.stop("m3");
        self.shell("cp -a m3 stolen && cp a1-disk1/qsfs-label old-label");
        self.cluster.daemons.serve("metad", "m3", &[]);
        let stolen = qsfs_metad::authority(&self.path("stolen")).unwrap();
        let token = self.thief_token();
        let create = qsfs_proto::api::Mutation::CreateToken {
            hash: token.secret_hash(),
            role: Role::Metad,
            ttl_ms: 3_600_000,
        };
        self.runtime
            .block_on(thief::client(&stolen, &self.context(), Timing::default()).mutate(create))
            .unwrap();
        token
    }

    /// The options for a new first node in this directory.
    fn new_node(&self, data: &str) -> String {
        format!(
            "--name m1 --location ams --listen {} --data ~/{data} --apply",
            self.cluster.metads[0]
        )
    }

    /// Loses all metadata nodes and clients. Only the paper form of the old kit is needed to read the volume again.
    fn recover(&mut self) {
        self.admin("umount ~/read");
        self.admin("umount ~/mnt");
        let paper = self.run("key print-kit --kit ~/photos.kit").ok().stdout;
        let typed = paper.lines().filter(|line| line.contains("  / "));
        assert!(typed.count() < 20, "{paper}");
        fs::write(self.path("paper"), paper).unwrap();
        for name in ["m1", "m2", "m3"] {
            self.cluster.daemons.kill(name);
        }
        let node = self.new_node("recovered");
        for old in [
            "metad restore ~/old.backup",
            "recover --from-backends ~/old-label --kit ~/paper",
        ] {
            self.run(&format!("{old} {node}"))
                .fails_naming(&["was replaced", "--replace-authority"]);
        }
        self.run(&format!(
            "--cluster ~/m1.toml recover --from-backends ~/a1-disk1 --kit ~/paper {node}"
        ))
        .ok();
        self.cluster.daemons.serve("metad", "recovered", &[]);
        self.cluster.wait_for(1, 3);
        let mount = "mount photos ~/mnt -o ro --kit ~/paper --state-dir ~/new-laptop";
        self.run(mount)
            .fails_naming(&["paper kit", "qsfs client join"]);
        self.admin(mount);
        self.shell("diff -r expected mnt");
        self.admin("umount ~/mnt");
        self.cluster.daemons.kill("recovered");
    }

    /// Restores the old backup while no machine can tell of the replacement. No agent goes back to that authority.
    fn restore_old_backup(&mut self) {
        for name in ["a1", "a2", "a3"] {
            self.cluster.daemons.stop(name);
        }
        let restore = format!(
            "--cluster ~/m1.toml metad restore ~/old.backup {}",
            self.new_node("m1")
        );
        self.shell("rm -r m1 m1.toml");
        assert_has(&self.run(&restore).ok().stdout, &["if its key was stolen"]);
        self.cluster.daemons.serve("metad", "m1", &[]);
        self.follow(&self.token("agent"), "--data ~/a1")
            .fails_naming(&["was replaced"]);
        self.cluster.daemons.stop("m1");
        self.shell("rm -r m1");
        let printed = self
            .run(&format!("{restore} --replace-authority"))
            .ok()
            .stdout;
        self.cluster.daemons.serve("metad", "m1", &[]);
        for (name, token) in ["a1", "a2", "a3"]
            .into_iter()
            .zip(printed_tokens(printed.lines(), "agent"))
        {
            self.follow(&token, &format!("--data ~/{name}")).ok();
            self.cluster.daemons.serve("agent", name, &[]);
        }
        self.admin("mount photos ~/mnt -o ro --kit ~/photos.kit --state-dir ~/last-laptop");
        self.shell("cmp expected/first mnt/first");
    }
}

fn survive_a_theft(signatures: &str) {
    if skip_reason().is_some() {
        return;
    }
    let mut test = Machines::start(signatures);
    let stays = test.what_must_stay();
    let token = test.steal();
    let dirs = ["mnt", "expected"].map(|name| test.path(name));
    let (stop, stopped) = mpsc::channel::<()>();
    let load = std::thread::spawn(move || {
        let goes_on = |_: &u32| {
            stopped.recv_timeout(Duration::from_millis(200)) == Err(RecvTimeoutError::Timeout)
        };
        for number in (0..u32::MAX).take_while(goes_on) {
            for dir in &dirs {
                fs::write(
                    dir.join(number.to_string()),
                    number.to_le_bytes().repeat(500),
                )
                .unwrap();
            }
        }
    });
    test.replace_authority(signatures);
    test.assert_thief_is_shut_out(&token);

    test.cluster.daemons.stop("m3");
    test.follow(&test.token("metad"), "--data ~/m3 --data ~/a3")
        .ok();
    test.cluster.daemons.serve("metad", "m3", &[]);
    test.cluster.wait_for(3, 3);
    drop(stop);
    load.join().unwrap();
    test.admin("sync ~/mnt");
    wait_for("the reader to follow", || {
        let compared = tool(&test.path(""), "diff", &["-rq", "expected", "read"]);
        holds(compared.code == 0, compared.stdout)
    });
    assert_eq!(test.what_must_stay(), stays);
    test.recover();
    test.restore_old_backup();
}

#[test]
fn a_stolen_classical_authority_is_replaced() {
    survive_a_theft("ecdsa");
}

#[test]
fn a_stolen_quantum_safe_authority_is_replaced() {
    survive_a_theft("ml-dsa");
}
