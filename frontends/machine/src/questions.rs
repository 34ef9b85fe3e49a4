//! Asks the user for what the options leave open.

use super::disks::DiskArgument;
use crate::frontend::Frontend;
use std::fmt::Display;
use std::str::FromStr;

/// Asks until the answer can be parsed, or is empty.
pub(super) fn ask_with<T, E: Display>(
    frontend: &dyn Frontend,
    question: &str,
    parse: impl Fn(&str) -> Result<T, E>,
) -> anyhow::Result<Option<T>> {
    let mut text = question.to_owned();
    while let Some(answer) = frontend.ask(&text)? {
        match parse(&answer) {
            Ok(value) => return Ok(Some(value)),
            Err(error) => text = format!("{error}\n{question}"),
        }
    }
    Ok(None)
}

pub(super) fn ask<T: FromStr<Err: Display>>(
    frontend: &dyn Frontend,
    question: &str,
) -> anyhow::Result<Option<T>> {
    ask_with(frontend, question, str::parse)
}

/// Asks for the disks of the machine, one at a time.
pub(super) fn disks(frontend: &dyn Frontend, is_first: bool) -> anyhow::Result<Vec<DiskArgument>> {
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
    while let Some(disk) = ask_with(frontend, question, parse)? {
        disks.push(disk);
        question = "Where is the next disk? Press Enter if there is none";
    }
    Ok(disks)
}
