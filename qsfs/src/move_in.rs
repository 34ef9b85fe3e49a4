//! `qsfs move`: move a tree into a volume, even from the disks that the volume is stored on.
//!
//! Files are copied in batches that fit into the free space. The originals of a batch are removed when the copies are
//! stored at full policy and were read back from the backends, which makes room for the next batch. The command keeps
//! no list between runs: a copy gets its name only when it is complete, so a later run takes any file of that name for
//! a candidate, and compares it as it would compare its own copy.
//!
//! Invariants:
//! - No file is removed by its path. It is renamed first, and then identified ([`aside`]).
//! - An original is removed only if its copy still has its name after that rename, so the two are different files.
//! - Every path that remains in the source was reported, and fails the command unless it stays on purpose.
//! - Lists that grow with the tree are on disk ([`ledger`]).

mod aside;
mod attributes;
mod batch;
mod configured;
mod copied;
mod copy;
mod dependents;
mod destination;
mod directories;
mod kept;
mod ledger;
mod nfs4_acl;
mod overlays;
mod own_data;
mod parents;
mod pool;
mod source;
mod stamp;
mod usage;
mod walk;

use crate::output::print;
use crate::units;
use anyhow::{Context as _, bail, ensure};
use batch::MoveBatch;
use clap::Args;
use destination::Destination;
use ledger::MoveLedger;
use own_data::OwnData;
use qsfs_fuse_client::internal::MountId;
use qsfs_proto::units::counted;
use qsfs_volume::control::{self, Client, MountLocation, requests};
use source::SourceTree;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use tokio::runtime::Handle;
use walk::Walk;

#[derive(Debug, Args)]
pub(crate) struct MoveArguments {
    /// Directory whose contents are moved. It stays, empty
    source: PathBuf,
    /// Directory in a mounted volume that gets the contents. It is created if it is missing
    destination: PathBuf,
    /// Also move files of which the kernel cannot tell whether they are in use, as on NFS, SMB and FUSE
    #[arg(long)]
    assume_idle: bool,
    /// Also move files whose NFSv4 ACL keeps out users whom their mode admits. Only the mode protects the copies
    #[arg(long)]
    drop_nfs4_acls: bool,
}

pub(crate) fn run(arguments: &MoveArguments) -> anyhow::Result<()> {
    tokio::task::block_in_place(|| move_tree(arguments))
}

fn move_tree(arguments: &MoveArguments) -> anyhow::Result<()> {
    let source = arguments
        .source
        .canonicalize()
        .with_context(|| format!("reading {}", arguments.source.display()))?;
    ensure!(
        source.is_dir(),
        "{} is not a directory; give the directory that it is in",
        source.display()
    );
    let (root, mount) = find_destination(&arguments.destination)?;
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
        .map(|branch| SourceTree::open(branch, &source, &own_data, arguments))
        .collect::<anyhow::Result<Vec<_>>>()?;
    parents::create(&source, &root)?;
    let destination = Destination::new(&source, root, &mount.root, report.shared.is_some())?;
    let ledger = MoveLedger::create(&report.state_dir)?;
    let ended = move_all(&trees, &destination, &mount, &own_data, &ledger);
    let totals = ledger.totals();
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

fn move_all(
    trees: &[SourceTree],
    destination: &Destination,
    mount: &MountLocation,
    own_data: &OwnData,
    ledger: &MoveLedger,
) -> anyhow::Result<()> {
    for (number, tree) in trees.iter().enumerate() {
        let batch = MoveBatch::new(mount, destination, ledger, &tree.users);
        Walk::new(&trees[..number], tree, destination, own_data, ledger, batch).run()?;
    }
    directories::finish_copies(ledger, destination)?;
    batch::store(mount)?;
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
