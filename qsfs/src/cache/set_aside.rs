//! `qsfs cache set-aside`: lets a mount start whose state directory is damaged beyond repair.

use crate::output::print_plan;
use anyhow::{Context as _, bail};
use clap::Args;
use qsfs_volume::error::MountError;
use qsfs_volume::state::{ClientFile, lock};
use qsfs_volume::store::layout::StateDir;
use qsfs_volume::stranded;
use qsfs_zstor::id::Epoch;
use std::path::PathBuf;

/// Arguments of `qsfs cache set-aside`.
#[derive(Debug, Args)]
pub(crate) struct SetAsideArguments {
    /// State directory of the mount, which must not be running
    #[arg(long, value_name = "DIR")]
    state_dir: PathBuf,
    /// Carry out the plan; without this option it is only printed
    #[arg(long)]
    apply: bool,
}

pub(super) fn run(arguments: &SetAsideArguments) -> anyhow::Result<()> {
    let state = StateDir::new(std::path::absolute(&arguments.state_dir)?);
    let root = state.root().display();
    let client_file = state.client_file();
    if !client_file.try_exists()? {
        bail!("{root} is not the state directory of a mount");
    }
    let lock = lock(&state)?;
    let epoch = match ClientFile::load(&state) {
        Err(MountError::StateFile { step: "parse", .. }) => None,
        loaded => loaded?.map(|file| file.epoch()),
    };
    let mut plan = format!(
        "keep the unpushed changes of {root} aside, and delete none of them\nthe next mount continues with all that \
         has reached the cluster, including the tail; `qsfs cache export` gets the rest"
    );
    if epoch.is_none() {
        plan += "\nclient.toml is damaged and is removed, so that mount counts as a new client: if the volume stays \
                 read-only, run `qsfs takeover --apply`, or mount with --takeover";
    }
    if arguments.apply {
        stranded::keep_aside(&state, epoch.unwrap_or(Epoch(0)), &lock)?;
        if epoch.is_none() {
            std::fs::remove_file(&client_file)
                .with_context(|| format!("removing {}", client_file.display()))?;
        }
    }
    print_plan(&plan, arguments.apply)
}
