//! `qsfs move`: move a tree into a volume, even from the disks that the volume is stored on.

use crate::output::{notice, print, printable};
use crate::{progress, units};
use anyhow::{Context as _, ensure};
use clap::Args;
use indicatif::ProgressBar;
use qsfs_move::internal::{MoveOptions, MoveOutcome, MoveReporter, move_tree};
use qsfs_proto::units::counted;
use qsfs_volume::control::Progress;
use std::cell::RefCell;
use std::io::{self, IsTerminal as _, Write as _};
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct MoveArguments {
    /// Directory whose contents are moved. It stays, empty
    source: PathBuf,
    /// Directory in a mounted volume that gets the contents. It is created if it is missing
    destination: PathBuf,
    /// Also move files that may be in use unnoticed, as on NFS, SMB and FUSE, or behind a FUSE filesystem. In a
    /// container, move without a warning or a question
    #[arg(long)]
    assume_idle: bool,
    /// Also move files whose NFSv4 ACL keeps out users whom their mode admits. Only the mode protects the copies
    #[arg(long)]
    drop_nfs4_acls: bool,
}

#[derive(Default)]
struct Terminal {
    storing: RefCell<Option<ProgressBar>>,
}

/// Whether the group of this process is the one that its terminal serves.
fn is_in_foreground() -> bool {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The name is followed by the state, the parent, the group, the session, the terminal and the group of that.
    let mut fields = stat
        .rsplit(')')
        .next()
        .unwrap_or_default()
        .split_whitespace();
    fields
        .nth(2)
        .is_some_and(|group| Some(group) == fields.nth(2))
}

impl MoveReporter for Terminal {
    fn notice(&self, text: &str) {
        notice(&printable(text));
    }

    fn confirm(&self, question: &str) -> io::Result<bool> {
        // A job in the background would be stopped by its read, and nobody sees a question that goes into a file.
        if !io::stdin().is_terminal() || !io::stderr().is_terminal() || !is_in_foreground() {
            return Ok(true);
        }
        write!(io::stderr(), "{question} [y/N] ")?;
        let mut line = String::new();
        io::stdin().read_line(&mut line)?;
        Ok(["y", "yes"].contains(&line.trim().to_lowercase().as_str()))
    }

    fn storing(&self, step: Option<&Progress>) {
        let mut bar = self.storing.borrow_mut();
        match step {
            Some(step) => {
                progress::show_push(bar.get_or_insert_with(|| progress::push("storing")), step)
            }
            None => bar.take().iter().for_each(ProgressBar::finish_and_clear),
        }
    }
}

pub(crate) fn run(arguments: MoveArguments) -> anyhow::Result<()> {
    let options = MoveOptions {
        source: arguments.source,
        destination: arguments.destination,
        assume_idle: arguments.assume_idle,
        drop_nfs4_acls: arguments.drop_nfs4_acls,
    };
    let MoveOutcome { totals, ended } =
        tokio::task::block_in_place(|| move_tree(&options, &Terminal::default()))?;
    print(&format!(
        "moved {} with {}\n",
        counted(totals.moved, "file"),
        units::bytes(totals.moved_bytes)
    ))?;
    ended.context("the move has stopped; no original was removed without a safe copy, and the same command continues")?;
    ensure!(
        totals.left == 0,
        "{} could not be moved, for the reasons above; the same command tries again",
        counted(totals.left, "path")
    );
    Ok(())
}
