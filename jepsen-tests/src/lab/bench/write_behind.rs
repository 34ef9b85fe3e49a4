//! The row of write-behind. The first client leads, the next two write behind, and the last one only watches.

use super::rereads::write_tree;
use super::rows::{Bench, VOLUME, median_and_maximum, ratio, sample_during, timed};
use super::shared::make_directory;
use super::{Figure, figure, ms, percentile};
use crate::binary::run_within;
use crate::lab::LabHost::{self, Ams, C1, C2};
use crate::lab::LabMount;
use crate::moosefs::MooseFs;
use crate::wait::holds;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

/// The commands that fill the new directory `.` from the tree `$0`.
const WORKS: [(&str, &str); 5] = [
    ("`tar x`", "tar -xf $0.tar"),
    ("`cp -r`", "cp -r $0/. ."),
    ("`rsync`", "rsync -a $0/ ."),
    ("`git clone`", "git clone -q file://$0.git ."),
    (
        "`git clone` without `fsync`",
        "git -c core.fsync=none clone -q file://$0.git .",
    ),
];
/// Size of the tree that is copied at local speed: about 1,000 files.
const TREE_BYTES: u64 = 16_000_000;
/// Size of the tree that is copied if every file waits for the network: about 15 files.
const SLOW_TREE_BYTES: u64 = 250_000;
const TURNS: usize = 5;
const SAMPLES: usize = 7;
const PAUSE: Duration = Duration::from_millis(100);
const LISTED_FILES: usize = 500;
/// The time between the end of `tar x` and the listing.
const LISTING_AFTER: Duration = Duration::from_secs(4);
/// An owner has given an idle tree up after this time.
const GIVEN_UP_AFTER: Duration = Duration::from_secs(35);
const LARGE_BYTES: u64 = 24_000_000;

/// A tree of small files, with an archive and a repository of it.
struct Source {
    path: PathBuf,
    files: u64,
}

fn new_directory(parent: &Path) -> PathBuf {
    let dir = parent.join(format!("new-{}", rand::random::<u64>()));
    fs::create_dir(&dir).expect("a directory can be made");
    dir
}

/// Waits until the leader has all that was written on the machine of this directory.
fn fsync(dir: &Path) {
    File::open(dir)
        .and_then(|dir| dir.sync_all())
        .expect("fsync succeeds");
}

impl Bench<'_> {
    fn run_in(&self, dir: &Path, script: &str, source: &Path) -> Duration {
        let mut command = Command::new("sh");
        command.args(["-ec", script]).arg(source).current_dir(dir);
        timed(|| drop(run_within(&mut command, self.cluster.patience).ok()))
    }

    fn source(&self, bytes: u64) -> Source {
        let path = self.cluster.home(C2).join(format!("source-{bytes}"));
        let files = write_tree(&path, bytes).expect("a tree can be written");
        let script = "tar -cf $0.tar .; export GIT_DIR=$0.git GIT_WORK_TREE=$0; git init -q; git add .; \
                      git -c user.name=bench -c user.email=bench@localhost commit -qm files; git repack -qad";
        self.run_in(&path, script, &path);
        Source { path, files }
    }

    /// Runs a script on these mounts at once, and returns the time for each file.
    fn time_per_file(&self, mounts: &[&LabMount], script: &str, source: &Source) -> Duration {
        let dirs: Vec<_> = mounts
            .iter()
            .map(|mount| new_directory(&mount.root()))
            .collect();
        let time = timed(|| {
            std::thread::scope(|scope| {
                for dir in &dirs {
                    scope.spawn(|| self.run_in(dir, script, &source.path));
                }
            });
        });
        self.cluster.network.with_wide_links(|| {
            for (mount, dir) in mounts.iter().zip(&dirs) {
                fsync(dir);
                mount.sync();
            }
        });
        time.div_f64(source.files as f64)
    }

    /// The mounts take turns, because their speed depends on what else the machine does.
    fn compare_speed(
        &self,
        what: &str,
        script: &str,
        source: &Source,
        both: [&[&LabMount]; 2],
    ) -> Figure {
        let turns =
            [(); TURNS].map(|()| both.map(|mounts| self.time_per_file(mounts, script, source)));
        let [unshared, behind] = [0, 1].map(|index| percentile(&turns.map(|turn| turn[index]), 50));
        figure(
            &format!("{what}, ms per file: unshared, write-behind; part of the unshared speed"),
            format!(
                "{:.2}, {:.2}; {:.2}",
                ms(unshared),
                ms(behind),
                unshared.div_duration_f64(behind)
            ),
        )
    }

    /// Measures what the queue of `writer` does to `other`, over the real links.
    fn sending(&self, writer: &LabMount, other: &LabMount, source: &Source) -> Vec<Figure> {
        let sample = || {
            sleep(PAUSE);
            make_directory(other)
        };
        let at_rest = [(); SAMPLES].map(|()| sample());
        let dir = new_directory(&writer.root());
        let mut time = Duration::ZERO;
        let work = || {
            time = timed(|| {
                self.run_in(&dir, WORKS[0].1, &source.path);
                fsync(&dir);
            });
        };
        let meanwhile = sample_during(work, sample);
        let shown = [(); SAMPLES].map(|()| {
            let name = format!("file-{}", rand::random::<u64>());
            fs::write(dir.join(&name), "new").expect("a file can be written");
            let seen = other.path_of(&dir).join(name);
            timed(|| {
                self.cluster.wait("the file", || {
                    holds(fs::read(&seen).is_ok_and(|found| found == b"new"), "none")
                })
            })
        });
        vec![
            figure(
                "`tar x` up to `fsync`: files, MB, s",
                format!(
                    "{}, {}, {:.1}",
                    source.files,
                    TREE_BYTES / 1_000_000,
                    time.as_secs_f64()
                ),
            ),
            figure(
                "`mkdir` on another machine at rest: median, maximum, ms",
                median_and_maximum(&at_rest),
            ),
            figure(
                "`mkdir` on another machine meanwhile",
                median_and_maximum(&meanwhile),
            ),
            figure(
                "time until another machine shows a new file: median, maximum, ms",
                median_and_maximum(&shown),
            ),
        ]
    }

    /// Measures new files in a directory that another machine has made.
    fn existing_directory(&self, writer: &LabMount, other: &LabMount, source: &Source) -> Figure {
        let dir = writer.path_of(new_directory(&other.root()));
        let script = "tar -xf $0.tar --strip-components 2";
        let per_file = self
            .run_in(&dir, script, &source.path)
            .div_f64(source.files as f64);
        let one_wait = percentile(&[(); SAMPLES].map(|()| make_directory(writer)), 50);
        figure(
            "`tar x` into an existing directory: ms per file, waits",
            format!(
                "{:.0}, {:.1}",
                ms(per_file),
                per_file.div_duration_f64(one_wait)
            ),
        )
    }

    /// Returns the time of a large write up to the end of `finish`, and the bytes that the first client sends for it.
    fn large_file(&self, what: &str, dir: &Path, finish: impl FnOnce()) -> Figure {
        let source = self.cluster.noise("large", LARGE_BYTES);
        let mut time = Duration::ZERO;
        let sent = self.cluster.network.count_bytes(|| {
            time = timed(|| {
                self.run_in(dir, "cp $0 large; sync large", &source);
                finish();
            });
        });
        figure(
            &format!("{what}, 24 MB until they are at the sites: s, bytes sent per byte"),
            format!(
                "{:.1}, {}",
                time.as_secs_f64(),
                ratio(sent.sent_by(C1), LARGE_BYTES)
            ),
        )
    }

    /// The first client mounts first, and a server at a site joins it.
    fn choice_of_leader(&self) -> Vec<Figure> {
        self.cluster.create_volume("choice", "");
        let mounts = [C1, Ams].map(|host| {
            self.cluster
                .mount(host, "choice", "--shared --write-behind")
        });
        // Both measure their links, and the leader decides every ten seconds.
        sleep(Duration::from_secs(30));
        let leader = if mounts[0].leads() {
            "the client"
        } else {
            "the server"
        };
        let writing = self.large_file("write-behind", &mounts[0].root(), || mounts[0].sync());
        mounts.into_iter().for_each(LabMount::kill);
        vec![
            figure(
                "leader of a client and a server at a site",
                leader.to_owned(),
            ),
            writing,
        ]
    }

    /// The master is at the first site, and each site has a chunkserver.
    fn moosefs(&self, prefix: &Path, source: &Source) -> anyhow::Result<Vec<Figure>> {
        let (network, root) = (
            &self.cluster.network,
            self.cluster.home(Ams).join("moosefs"),
        );
        let mut moose = network.on(Ams, || {
            MooseFs::start_master(prefix, &root, network.address(Ams))
        })?;
        for site in LabHost::SITES {
            network.on(site, || moose.start_chunkserver())?;
        }
        network.on(C1, || moose.start_mount())?;
        let mut figures = Vec::from(WORKS.map(|(what, script)| {
            let time = self.run_in(&new_directory(&moose.mount()), script, &source.path);
            figure(
                &format!("MooseFS, {what} of {} files, ms per file", source.files),
                format!("{:.0}", ms(time) / source.files as f64),
            )
        }));
        figures.push(self.large_file("MooseFS", &moose.mount(), || ()));
        Ok(figures)
    }

    /// The first client leads, the second one unpacks an archive, and the third one lists the files.
    pub(super) fn finished_tree(&self) -> Vec<Figure> {
        let options = ["", "--write-behind --never-lead", "--never-lead"];
        let hosts = self.cluster.network.clients().iter().zip(options);
        let mount = |(host, options): (&LabHost, _)| {
            self.cluster
                .mount(*host, VOLUME, &format!("--shared {options}"))
        };
        let mounts: Vec<_> = hosts.map(mount).collect();
        let source = new_directory(&self.cluster.home(C2));
        let script =
            format!("for n in $(seq {LISTED_FILES}); do echo $n >$n; done; tar -cf $0.tar .");
        self.run_in(&source, &script, &source);
        let dir = new_directory(&mounts[1].root());
        self.run_in(&dir, WORKS[0].1, &source);
        sleep(LISTING_AFTER);
        let script = format!("test $(ls -l | grep -c ^-) = {LISTED_FILES}");
        let list = || self.run_in(&mounts[2].path_of(&dir), &script, &source);
        let owned = list();
        sleep(GIVEN_UP_AFTER);
        let unowned = list();
        vec![figure(
            "`ls -l` of 500 new files: s on another machine, s once the tree has no owner",
            format!("{:.2}, {:.2}", owned.as_secs_f64(), unowned.as_secs_f64()),
        )]
    }

    pub(super) fn write_behind(&self) -> Vec<Figure> {
        let (cluster, hosts) = (self.cluster, self.cluster.network.clients());
        let (source, slow_source) = (self.source(TREE_BYTES), self.source(SLOW_TREE_BYTES));
        cluster.create_volume("behind", "");
        let options = [
            "",
            "--write-behind --never-lead",
            "--write-behind --never-lead",
            "--never-lead",
        ];
        let mount = |(host, options): (&LabHost, _)| {
            cluster.mount(*host, "behind", &format!("--shared {options}"))
        };
        let shared: Vec<_> = hosts.iter().zip(options).map(mount).collect();
        let unshared = [1, 2].map(|index| {
            let volume = format!("unshared-{index}");
            cluster.create_volume(&volume, "");
            cluster.mount(hosts[index], &volume, "")
        });
        let mut figures = self.sending(&shared[1], &shared[3], &source);
        figures.push(self.existing_directory(&shared[1], &shared[3], &slow_source));
        for (what, script) in WORKS {
            figures.push(self.compare_speed(
                what,
                script,
                &source,
                [&[&unshared[0]], &[&shared[1]]],
            ));
        }
        let both: [&[_]; 2] = [&[&unshared[0], &unshared[1]], &[&shared[1], &shared[2]]];
        figures.push(self.compare_speed(
            "`tar x` on two machines at once",
            WORKS[0].1,
            &source,
            both,
        ));
        shared.into_iter().chain(unshared).for_each(LabMount::kill);
        figures.extend(self.choice_of_leader());
        if let Some(prefix) =
            std::env::var_os("QSFS_MOOSEFS").filter(|prefix| Path::new(prefix).join("usr").exists())
        {
            figures.extend(
                self.moosefs(Path::new(&prefix), &slow_source)
                    .expect("MooseFS starts"),
            );
        }
        figures
    }
}
