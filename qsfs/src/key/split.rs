//! `qsfs key split` and `qsfs key combine`: split a recovery kit into parts, and restore it from them.

use super::check_new;
use crate::output::{notice, print};
use anyhow::{Context as _, bail};
use clap::Args;
use qsfs_proto::identity::write_private;
use qsfs_volume::kit::RecoveryKit;
use qsfs_volume::kit::parts::{self, KitPart, KitSplit};
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct SplitArguments {
    /// Recovery kit to split; the parts are written beside it, as FILE.part1 and so on
    #[arg(long, value_name = "FILE")]
    kit: PathBuf,
    /// Number of parts
    #[arg(long)]
    parts: u8,
    /// Number of parts that restore the kit
    #[arg(long)]
    needed: u8,
}

#[derive(Debug, Args)]
pub(crate) struct CombineArguments {
    /// Files of the parts
    #[arg(required = true)]
    parts: Vec<PathBuf>,
    /// Recovery kit to write
    #[arg(long, value_name = "FILE")]
    kit: PathBuf,
}

pub(super) fn split(arguments: &SplitArguments) -> anyhow::Result<()> {
    let &SplitArguments { parts, needed, .. } = arguments;
    let split = KitSplit::new(parts, needed)?;
    let kit = RecoveryKit::load(&arguments.kit)?;
    let paths: Vec<_> = (1..=parts)
        .map(|number| arguments.kit.with_added_extension(format!("part{number}")))
        .collect();
    if let Some(path) = paths.iter().find(|path| path.exists()) {
        bail!(
            "{} already exists; move the parts of the earlier split away",
            path.display()
        );
    }
    for (path, text) in paths.iter().zip(split.texts(&kit)) {
        write_private(path, text.as_bytes())
            .with_context(|| format!("writing {}", path.display()))?;
        print(&format!("{}\n", path.display()))?;
    }
    print(&format!(
        "any {needed} of these parts restore the kit; keep each at another place\n"
    ))
}

pub(super) fn combine(arguments: &CombineArguments) -> anyhow::Result<()> {
    check_new(&arguments.kit, "--kit")?;
    let usable = arguments.parts.iter().filter_map(|path| {
        KitPart::load(path)
            .inspect_err(|error| notice(&format!("{} is left out: {error}", path.display())))
            .ok()
    });
    let secret = parts::combine(&usable.collect::<Vec<_>>())?;
    RecoveryKit::parse(&String::from_utf8_lossy(&secret), &arguments.kit)?.save(&arguments.kit)?;
    print(&format!("recovery kit: {}\n", arguments.kit.display()))
}
