//! Fills a volume with files of 100 bytes, from one thread.

use crate::cluster::Cluster;
use crate::{remount, seconds, take_over};
use anyhow::{Result, ensure};
use std::fs;
use std::path::PathBuf;

const FILES_PER_DIRECTORY: u64 = 1_000;
const ROWS: u64 = 10;

fn path(number: u64) -> PathBuf {
    format!("{}/{number}", number / FILES_PER_DIRECTORY).into()
}

fn contents(number: u64) -> String {
    format!("{number:100}")
}

pub(crate) fn measure(cluster: &Cluster, files: u64) -> Result<()> {
    let mount = cluster.mount();
    let step = files / ROWS;
    println!("| files | created per second | highest memory, MiB | mount after `kill -9`, s |");
    println!("| ---: | ---: | ---: | ---: |");
    for end in (1..=ROWS).map(|row| row * step) {
        let time = seconds(|| {
            for number in end - step..end {
                if number % FILES_PER_DIRECTORY == 0 {
                    fs::create_dir(mount.join((number / FILES_PER_DIRECTORY).to_string()))?;
                }
                fs::write(mount.join(path(number)), contents(number))?;
            }
            Ok(())
        })?;
        // The memory is that of one process for the whole run, so the mount is killed only at the end.
        let rate = step as f64 / time;
        let memory = cluster.peak_mib("mount")?;
        let mounting = match end == files {
            true => format!("{:.1}", remount(cluster)?),
            false => String::new(),
        };
        println!("| {end} | {rate:.0} | {memory:.0} | {mounting} |");
    }
    cluster.sync()?;
    let time = take_over(cluster, |dir| {
        for number in [0, files / 2, files - 1] {
            ensure!(
                fs::read_to_string(dir.join(path(number)))? == contents(number),
                "file {number} differs"
            );
        }
        Ok(())
    })?;
    println!("takeover with the kit: {time:.1} s");
    Ok(())
}
