//! Asks a user at a terminal for what the options leave open. Without a terminal, every answer is empty.

use super::disks::DiskArgument;
use anyhow::Context as _;
use std::fmt::Display;
use std::io::{IsTerminal as _, Write as _};
use std::str::FromStr;

/// Asks until the answer can be parsed, or is empty.
pub(super) fn ask_with<T, E: Display>(
    question: &str,
    parse: impl Fn(&str) -> Result<T, E>,
) -> anyhow::Result<Option<T>> {
    let mut terminal = std::io::stderr();
    while std::io::stdin().is_terminal() {
        write!(terminal, "{question}\n> ")?;
        let mut line = String::new();
        std::io::stdin()
            .read_line(&mut line)
            .context("reading the answer")?;
        match line.trim() {
            "" => break,
            answer => match parse(answer) {
                Ok(value) => return Ok(Some(value)),
                Err(error) => writeln!(terminal, "{error}")?,
            },
        }
    }
    Ok(None)
}

pub(super) fn ask<T: FromStr<Err: Display>>(question: &str) -> anyhow::Result<Option<T>> {
    ask_with(question, str::parse)
}

/// Asks for the disks of the machine, one at a time.
pub(super) fn disks(is_first: bool) -> anyhow::Result<Vec<DiskArgument>> {
    let mut question = match is_first {
        true => "Where is a disk mounted that shall store data? Its files stay as they are",
        false => {
            "Where is a disk mounted that shall store data? Press Enter if this machine is only a client"
        }
    };
    let mut disks = Vec::new();
    let parse = |text: &str| {
        let disk: DiskArgument = text.parse()?;
        disk.real_dir()
            .map(|_| disk)
            .map_err(|error| anyhow::anyhow!("{error:#}"))
    };
    while let Some(disk) = ask_with(question, parse)? {
        disks.push(disk);
        question = "Where is the next disk? Press Enter if there is none";
    }
    Ok(disks)
}
