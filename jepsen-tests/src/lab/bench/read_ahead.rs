//! The rows that show how well read-ahead follows a reader through a tree, and through a file written out of order.

use super::rereads::write_tree;
use super::rows::{Bench, VOLUME, part_of, ratio, timed};
use super::{Figure, figure};
use crate::binary::run_within;
use crate::lab::LabHost::{C1, C2};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;

/// The size of each write to a scattered file.
const BLOCK_BYTES: usize = 16 << 10;
/// The number of ranges that are written at the same time.
const OPEN_RANGES: usize = 32;

/// Copies a file as a torrent client writes it: ranges of `range_blocks` in random order, several at a time.
fn copy_scattered(source: &Path, target: &Path, range_blocks: usize) -> io::Result<()> {
    let contents = fs::read(source)?;
    let blocks: Vec<_> = (0..)
        .step_by(BLOCK_BYTES)
        .zip(contents.chunks(BLOCK_BYTES))
        .collect();
    let mut ranges: Vec<_> = blocks.chunks(range_blocks).collect();
    ranges.shuffle(&mut StdRng::seed_from_u64(1));
    let file = File::create(target)?;
    for open in ranges.chunks(OPEN_RANGES) {
        for index in 0..range_blocks {
            for (offset, block) in open.iter().filter_map(|range| range.get(index)) {
                file.write_all_at(block, *offset)?;
            }
        }
    }
    Ok(())
}

impl Bench<'_> {
    pub(super) fn tar(&self) -> Vec<Figure> {
        let bytes = self.file_bytes(self.bare.down);
        let source = self.cluster.home(C2).join("tree");
        let files = write_tree(&source, bytes).expect("a tree can be written");
        self.store(&source);
        let mount = self.cluster.mount(C1, VOLUME, "");
        let mut command = Command::new("tar");
        // `tar` reads no contents if the archive is `/dev/null`.
        command
            .arg("cf")
            .arg(source.with_extension("tar"))
            .arg(mount.path_of(&source));
        let time = timed(|| drop(run_within(&mut command, self.cluster.patience).ok()));
        vec![
            figure("tar: MB, files", format!("{}, {files}", bytes / 1_000_000)),
            figure(
                "cold tar, part of what the link allows",
                part_of(self.bare.down, bytes, time),
            ),
        ]
    }

    pub(super) fn scattered(&self) -> Vec<Figure> {
        let bytes = self.file_bytes(self.bare.down);
        let measure = |(name, range_blocks): (&str, usize)| {
            let source = self.cluster.noise(name, bytes);
            self.store_with(|mount| {
                copy_scattered(&source, &mount.path_of(&source), range_blocks)
                    .expect("a file can be written");
            });
            let mount = self.cluster.mount(C1, VOLUME, "");
            let sent = self.cluster.network.count_bytes(|| mount.compare(&source));
            mount.unmount();
            figure(
                &format!("{name} file: bytes fetched per byte read"),
                ratio(sent.sent_to(C1), bytes),
            )
        };
        [("torrent", 16), ("shuffled", 1)].map(measure).into()
    }
}
