//! The row of daily life at one of two homes, which `qsfs init` and `qsfs join` set up. Their disks are real ones.

use super::rows::{ratio, timed};
use super::{BenchOptions, Figure, figure};
use crate::binary::run_within;
use crate::lab::LabHost::{Ams, Par};
use crate::lab::{LabCluster, LinkProfile};
use crate::wait::holds;
use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

const PHOTO_BYTES: u64 = 2 << 20;
const SINGLE_PHOTOS: u64 = 10;
const PHOTO_PAUSE: Duration = Duration::from_secs(2);
/// What a gallery reads of each photo.
const HEAD_BYTES: u64 = 64 << 10;
/// The default size of the copies.
const COPY_BYTES: u64 = 400_000_000;
/// A mount uses new settings within this time.
const SETTINGS_TIME: Duration = Duration::from_secs(4);

struct HomesBench(LabCluster);

impl HomesBench {
    fn start(profile: &LinkProfile, options: &BenchOptions, has_second: bool) -> Self {
        let mut cluster = LabCluster::empty(&options.program, options.network(profile, 2));
        cluster.patience = options.patience;
        let token = cluster.set_up_home(Ams, "init --volume photos");
        let bench = Self(cluster);
        if has_second {
            bench.0.set_up_home(Par, &format!("join {token}"));
            bench.qsfs("volume set photos --policy 2+2 --survive location=1 --apply");
            bench.0.wait("the new policy", || {
                let volume = bench.0.status(Ams)?.volumes.swap_remove(0);
                holds(
                    volume.to_reencode + volume.below_policy == 0,
                    volume.survives,
                )
            });
        }
        bench.qsfs("snapshot schedule photos --keep none");
        sleep(SETTINGS_TIME);
        bench
    }

    fn qsfs(&self, line: &str) {
        self.0.qsfs(Ams, line).ok();
    }

    fn mount(&self) -> PathBuf {
        self.0.home_mount(Ams)
    }

    /// Makes a directory with new photos outside of the volume.
    fn card(&self, name: &str, photos: u64) -> PathBuf {
        let dir = self.0.home(Ams).join(name);
        fs::create_dir(&dir).expect("a directory can be made");
        for number in 0..photos {
            let photo = self.0.noise("photo", PHOTO_BYTES);
            fs::rename(photo, dir.join(number.to_string())).expect("a file can be moved");
        }
        self.shell("sync -f $0", &dir, &dir);
        dir
    }

    fn shell(&self, script: &str, first: &Path, second: &Path) {
        let mut command = Command::new("sh");
        command.args(["-ec", script]).args([first, second]);
        run_within(&mut command, self.0.patience).ok();
    }

    /// Returns the time until the copy is on the data disks, at whatever policy.
    fn copy_in(&self, card: &Path) -> Duration {
        timed(|| {
            self.shell("rsync -a $0 $1", card, &self.mount());
            self.qsfs(&format!("sync {} --allow-degraded", self.mount().display()));
        })
    }

    fn sync(&self) {
        self.qsfs(&format!("sync {}", self.mount().display()));
    }

    fn uploaded(&self, work: impl FnOnce()) -> u64 {
        self.0.network.count_bytes(work).between(&[Ams], &[Par])
    }

    fn single_photos(&self) -> Figure {
        let card = self.card("phone", SINGLE_PHOTOS);
        let sent = self.uploaded(|| {
            for number in 0..SINGLE_PHOTOS {
                self.shell("cp $0 $1", &card.join(number.to_string()), &self.mount());
                sleep(PHOTO_PAUSE);
            }
            self.sync();
        });
        let value = ratio(sent, SINGLE_PHOTOS * PHOTO_BYTES);
        figure("photos one by one: bytes uploaded per byte", value)
    }

    fn large_copy(&self, name: &str, photos: u64, one_home: Duration) -> Figure {
        let card = self.card(name, photos);
        let mut time = Duration::ZERO;
        let sent = self.uploaded(|| {
            time = self.copy_in(&card);
            self.sync();
        });
        figure(
            &format!(
                "large copy, {name}: s, part of the speed with one home, bytes uploaded per byte"
            ),
            format!(
                "{:.1}, {:.2}, {}",
                time.as_secs_f64(),
                one_home.div_duration_f64(time),
                ratio(sent, photos * PHOTO_BYTES)
            ),
        )
    }

    /// Reads so many bytes of each photo in a directory, none of which is cached.
    fn cold_reads(&self, name: &str, photos: u64, bytes: u64) -> Figure {
        self.qsfs(&format!("cache evict {} --all", self.mount().display()));
        let state_dir = self.0.home(Ams).join(".local");
        let before = stored_bytes(&state_dir);
        let traffic = self.0.network.count_bytes(|| {
            for entry in fs::read_dir(self.mount().join(name)).expect("the photos can be listed") {
                let file = entry.and_then(|entry| File::open(entry.path()));
                let read = file
                    .and_then(|file| std::io::copy(&mut file.take(bytes), &mut std::io::sink()));
                assert_eq!(read.expect("a photo can be read"), bytes);
            }
        });
        let cached = stored_bytes(&state_dir).saturating_sub(before);
        let per_byte = |count: u64| count as f64 / (photos * bytes) as f64;
        figure(
            &format!(
                "cold reads of {} KiB of each photo: bytes fetched from the other home, bytes cached, per byte",
                bytes >> 10
            ),
            format!(
                "{:.3}, {:.3}",
                per_byte(traffic.between(&[Par], &[Ams])),
                per_byte(cached)
            ),
        )
    }
}

/// Returns the space that the files below a path take.
fn stored_bytes(path: &Path) -> u64 {
    let own = fs::symlink_metadata(path).map_or(0, |file| file.blocks() * 512);
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    own + entries
        .map(|entry| stored_bytes(&entry.path()))
        .sum::<u64>()
}

pub(super) fn measure(profile: &LinkProfile, options: &BenchOptions) -> Vec<Figure> {
    let photos = options
        .file_bytes
        .unwrap_or(COPY_BYTES)
        .div_ceil(PHOTO_BYTES);
    let alone = HomesBench::start(profile, options, false);
    let card = alone.card("card", photos);
    let plain = timed(|| alone.shell("rsync -a $0 $1; sync -f $1", &card, &alone.0.home(Par)));
    let one_home = alone.copy_in(&card);
    drop(alone);
    let mut figures = vec![figure(
        "large copy: MB; s with `rsync` to a plain disk, s with one home",
        format!(
            "{}; {:.1}, {:.1}",
            photos * PHOTO_BYTES / 1_000_000,
            plain.as_secs_f64(),
            one_home.as_secs_f64()
        ),
    )];
    let bench = HomesBench::start(profile, options, true);
    figures.push(bench.single_photos());
    figures.push(bench.large_copy("default", photos, one_home));
    figures.push(bench.cold_reads("default", photos, PHOTO_BYTES));
    figures.push(bench.cold_reads("default", photos, HEAD_BYTES));
    bench.qsfs("volume set photos --offsite-within 3d");
    sleep(SETTINGS_TIME);
    figures.push(bench.large_copy("offsite-within", photos, one_home));
    figures
}
