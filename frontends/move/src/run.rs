//! One move from its checks to its end.

use crate::batch::{self, MoveBatch};
use crate::destination::Destination;
use crate::ledger::{MoveLedger, MoveTotals};
use crate::own_data::OwnData;
use crate::reporter::MoveReporter;
use crate::source::SourceTree;
use crate::usage::sees_all_processes;
use crate::walk::Walk;
use crate::{directories, parents, pool};
use anyhow::{Context as _, bail, ensure};
use qsfs_fuse_client::internal::MountId;
use qsfs_volume::control::{self, Client, MountLocation, requests};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use tokio::runtime::Handle;

/// What to move, and which risks the user accepts.
#[derive(Debug, Clone, Default)]
pub struct MoveOptions {
    /// The directory whose contents are moved.
    pub source: PathBuf,
    /// The directory in a mounted volume that gets the contents.
    pub destination: PathBuf,
    /// Whether files are moved although the kernel cannot tell if they are in use.
    pub assume_idle: bool,
    /// Whether files are moved although their copies admit users whom an NFSv4 ACL kept out.
    pub drop_nfs4_acls: bool,
}

/// What a move has done.
#[derive(Debug)]
pub struct MoveOutcome {
    /// What was moved, and what stays, up to the end of the move.
    pub totals: MoveTotals,
    /// An error if the move has stopped before it had seen the whole source.
    pub ended: anyhow::Result<()>,
}

/// Moves a tree. It fails only before the first file is moved; later errors are in the outcome. It blocks, and needs a
/// Tokio runtime.
pub fn move_tree(
    options: &MoveOptions,
    reporter: &dyn MoveReporter,
) -> anyhow::Result<MoveOutcome> {
    let source = options
        .source
        .canonicalize()
        .with_context(|| format!("reading {}", options.source.display()))?;
    ensure!(
        source.is_dir(),
        "{} is not a directory; give the directory that it is in",
        source.display()
    );
    let (root, mount) = find_destination(&options.destination)?;
    let client = Client::new(mount.socket.clone());
    let report = Handle::current().block_on(client.call(requests::Report))?;
    ensure!(
        !report.read_only || report.shared.is_some(),
        "{} is read-only; run the command on the machine that writes the volume",
        mount.root.display()
    );
    check_pins(&client, &root, &mount)?;
    let own_data = OwnData::new(&report.state_dir);
    let trees = pool::branches(&source, &root)?
        .into_iter()
        .map(|branch| SourceTree::open(branch, &source, &own_data, options, reporter))
        .collect::<anyhow::Result<Vec<_>>>()?;
    if !options.assume_idle && !sees_all_processes() {
        reporter.notice(&format!(
            "warning: this command does not see all processes of the machine, as in a container. If another container \
             or the host has mounted files from {}, it loses them, and what it saves into them later is lost. Stop \
             such containers first, or run this as root on the host. --assume-idle ends this warning",
            source.display()
        ));
        ensure!(reporter.confirm("Move the files?")?, "nothing was moved");
    }
    parents::create(&source, &root, reporter)?;
    let destination = Destination::new(&source, root, &mount.root, report.shared.is_some())?;
    let ledger = MoveLedger::create(&report.state_dir, reporter)?;
    let ended = move_all(&trees, &destination, &mount, &own_data, &ledger);
    Ok(MoveOutcome {
        totals: ledger.totals(),
        ended,
    })
}

fn move_all(
    trees: &[SourceTree],
    destination: &Destination,
    mount: &MountLocation,
    own_data: &OwnData,
    ledger: &MoveLedger<'_>,
) -> anyhow::Result<()> {
    for (number, tree) in trees.iter().enumerate() {
        let batch = MoveBatch::new(mount, destination, ledger, &tree.users);
        Walk::new(&trees[..number], tree, destination, own_data, ledger, batch).run()?;
    }
    directories::finish_copies(ledger, destination)?;
    batch::store(mount, ledger.reporter)?;
    directories::remove_originals(trees, ledger, destination)
}

/// Returns the destination without symlinks, and the mount that it is in, or will be in.
fn find_destination(given: &Path) -> anyhow::Result<(PathBuf, MountLocation)> {
    let absolute = std::path::absolute(given)?;
    let existing = absolute
        .ancestors()
        .find(|dir| dir.exists())
        .unwrap_or(Path::new("/"));
    let missing = absolute.strip_prefix(existing)?;
    ensure!(
        missing.iter().all(|name| name != ".."),
        "{} leads through a directory that does not exist",
        given.display()
    );
    let real = existing.canonicalize()?;
    let mount = control::find(&real).context("the destination must be in a mounted volume")?;
    // A pool or a view passes the attribute on by which a mount is found, but may put the copies anywhere.
    ensure!(
        MountId::of(&mount.root)?.is_volume()
            && real.metadata()?.dev() == mount.root.metadata()?.dev(),
        "{} is on another filesystem than the volume; give a directory in the mounted volume itself",
        real.display()
    );
    Ok((real.join(missing), mount))
}

/// Refuses a destination whose files stay in the cache.
fn check_pins(client: &Client, destination: &Path, mount: &MountLocation) -> anyhow::Result<()> {
    let pins = Handle::current()
        .block_on(client.call(requests::Pins))?
        .pins;
    let overlaps =
        |pinned: &PathBuf| destination.starts_with(pinned) || pinned.starts_with(destination);
    if let Some(pinned) = pins
        .iter()
        .map(|pin| mount.root.join(&pin.path))
        .find(overlaps)
    {
        bail!(
            "{0} is pinned, so copies there would not be read back from the backends; run `qsfs cache unpin {0}` first",
            pinned.display()
        );
    }
    Ok(())
}
