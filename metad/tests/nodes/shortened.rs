//! A log that lost its end while its node was down.

use super::*;
use qsfs_disk::media::DiskMedia;
use qsfs_metad::log::{LogError, durable_end};
use std::fs;

/// Missing part of the log.
#[derive(Debug, Clone, Copy)]
enum Lost {
    /// Every segment, as if someone had freed disk space.
    All,
    /// The end of the newest segment.
    End,
    /// One bit of the newest entry.
    Bit,
}

/// Such a node voted as if it had never stored the lost entries, and together with a node that had been offline the
/// cluster lost acknowledged changes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_log_lost_its_end_does_not_take_part_with_it() {
    let mut nodes = Nodes::start(3, |_| {}).await;
    let of = (nodes.leader().await + 1) % nodes.nodes.len();
    for lost in [Lost::Bit, Lost::End, Lost::All] {
        nodes.grow(4).await;
        nodes.agree().await;
        let log = nodes.nodes[of].dir.join("log");
        until("the newest entry is not noted", async || {
            let newest = nodes.nodes[of].node().log().bounds().1;
            durable_end::load(&DiskMedia, &log).is_ok_and(|note| note.newest == newest)
        })
        .await;
        nodes.nodes[of].kill();
        let kept = harm(&log, lost);
        let refused = nodes.nodes[of].start().await.expect_err("it takes part");
        assert!(
            matches!(refused, NodeError::Log(LogError::Short { .. })),
            "{lost:?}: {refused}"
        );
        assert!(qsfs_metad::node::is_damage(&refused));
        // With the original segments it continues.
        for (path, bytes) in kept {
            fs::write(path, bytes).unwrap();
        }
        nodes.nodes[of].start().await.unwrap();
    }
    nodes.grow(4).await;
    nodes.agree().await;
}

/// Damages the log. Returns the original segments.
fn harm(log: &Path, lost: Lost) -> Vec<(PathBuf, Vec<u8>)> {
    let entries = fs::read_dir(log)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let mut segments: Vec<_> = entries
        .filter(|path| path.extension().is_some_and(|end| end == "log"))
        .map(|path| (path.clone(), fs::read(path).unwrap()))
        .collect();
    segments.sort();
    let (newest, bytes) = segments.last().unwrap();
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    match lost {
        Lost::All => segments
            .iter()
            .for_each(|(path, _)| fs::remove_file(path).unwrap()),
        Lost::End => fs::write(newest, &bytes[..used - 40]).unwrap(),
        Lost::Bit => {
            let mut bytes = bytes.clone();
            bytes[used] ^= 1;
            fs::write(newest, bytes).unwrap();
        }
    }
    segments
}
