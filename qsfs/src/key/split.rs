//! `qsfs key split` and `qsfs key combine`: Shamir's secret sharing of a recovery kit. Fewer parts than needed reveal
//! only its length.
//!
//! `docs/internals/format.md` describes the file of a part.

use super::check_new;
use crate::table::print;
use anyhow::{Context as _, anyhow, bail, ensure};
use blahaj::{Share, Sharks};
use clap::Args;
use data_encoding::BASE32_NOPAD;
use qsfs_fuse_client::kit::{KIT_BYTES_MAX, RecoveryKit};
use qsfs_proto::identity::write_private;
use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use zeroize::Zeroizing;

const VERSION: u8 = 1;
const BEGIN: &str = "BEGIN QSFS KIT PART";
const END: &str = "END QSFS KIT PART";
const CHECKSUM_BYTES: usize = 8;
const COLUMNS: usize = 64;

/// Arguments of `qsfs key split`.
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

/// Arguments of `qsfs key combine`.
#[derive(Debug, Args)]
pub(crate) struct CombineArguments {
    /// Files of the parts
    #[arg(required = true)]
    parts: Vec<PathBuf>,
    /// Recovery kit to write
    #[arg(long, value_name = "FILE")]
    kit: PathBuf,
}

struct KitPart {
    /// Random, and the same in all parts that belong together.
    split: [u8; 8],
    needed: u8,
    share: Share,
}

impl KitPart {
    fn to_text(&self) -> String {
        let mut bytes = [
            &[VERSION, self.needed],
            &self.split[..],
            &Vec::from(&self.share),
        ]
        .concat();
        bytes.extend(&blake3::hash(&bytes).as_bytes()[..CHECKSUM_BYTES]);
        let encoded = BASE32_NOPAD.encode(&bytes);
        let lines: Vec<_> = encoded
            .as_bytes()
            .chunks(COLUMNS)
            .map(String::from_utf8_lossy)
            .collect();
        format!("-----{BEGIN}-----\n{}\n-----{END}-----\n", lines.join("\n"))
    }

    fn parse(file: &[u8]) -> anyhow::Result<Self> {
        let text = qsfs_proto::text::decode(file).to_ascii_uppercase();
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        let (body, _) = text
            .split_once(BEGIN)
            .and_then(|(_, rest)| rest.split_once(END))
            .context("it is not a part of a recovery kit, or its end is missing")?;
        let letters: Vec<u8> = body.bytes().filter(u8::is_ascii_alphanumeric).collect();
        let bytes = BASE32_NOPAD.decode(&letters).unwrap_or_default();
        let checked = bytes
            .split_last_chunk::<CHECKSUM_BYTES>()
            .filter(|(content, checksum)| blake3::hash(content).as_bytes().starts_with(*checksum));
        let (content, _) = checked.context("it is damaged: its checksum does not match")?;
        let Some((&[VERSION, needed, ref split @ ..], share)) = content.split_first_chunk::<10>()
        else {
            bail!("its version is not known; use a newer qsfs")
        };
        Ok(Self {
            split: *split,
            needed,
            share: Share::try_from(share).map_err(anyhow::Error::msg)?,
        })
    }

    fn load(path: &Path) -> anyhow::Result<Self> {
        let mut bytes = Vec::new();
        std::fs::File::open(path)?
            .take(KIT_BYTES_MAX)
            .read_to_end(&mut bytes)?;
        Self::parse(&bytes)
    }
}

fn deal(secret: &[u8], needed: u8) -> impl Iterator<Item = KitPart> {
    let split = rand::random();
    let shares: Vec<Share> = Sharks(needed).dealer(secret).collect();
    shares.into_iter().map(move |share| KitPart {
        split,
        needed,
        share,
    })
}

fn recover(parts: &[KitPart]) -> anyhow::Result<Zeroizing<Vec<u8>>> {
    let first = parts
        .first()
        .context("none of the files is a usable part")?;
    ensure!(
        parts.iter().all(|part| part.split == first.split),
        "the parts come from different runs of `qsfs key split`, and cannot be mixed"
    );
    let shares: BTreeMap<_, _> = parts
        .iter()
        .map(|part| (part.share.x.0, &part.share))
        .collect();
    let secret = Sharks(first.needed)
        .recover(shares.values().copied())
        .map_err(|_| {
            anyhow!(
                "{} different parts are needed, and there are only {}",
                first.needed,
                shares.len()
            )
        })?;
    Ok(Zeroizing::new(secret))
}

pub(super) fn split(arguments: &SplitArguments) -> anyhow::Result<()> {
    let &SplitArguments { parts, needed, .. } = arguments;
    ensure!(
        (2..=parts).contains(&needed),
        "--needed must be at least 2, and at most --parts"
    );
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
    for (path, part) in paths.iter().zip(deal(kit.to_text().as_bytes(), needed)) {
        let text = format!(
            "Part {} of {parts} of the QSFS recovery kit of volume {}.\nAny {needed} parts restore it: qsfs key combine PART... --kit FILE\n\n{}",
            part.share.x.0,
            kit.volume,
            part.to_text()
        );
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
            .inspect_err(|error| eprintln!("qsfs: {} is left out: {error}", path.display()))
            .ok()
    });
    let secret = recover(&usable.collect::<Vec<_>>())?;
    RecoveryKit::parse(&String::from_utf8_lossy(&secret), &arguments.kit)?.save(&arguments.kit)?;
    print(&format!("recovery kit: {}\n", arguments.kit.display()))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    fn texts() -> Vec<String> {
        deal(b"secret", 3)
            .take(5)
            .map(|part| part.to_text())
            .collect()
    }

    fn combined(texts: &[&String]) -> Option<Vec<u8>> {
        let parts: Vec<_> = texts
            .iter()
            .map(|text| KitPart::parse(text.as_bytes()).unwrap())
            .collect();
        Some(recover(&parts).ok()?.to_vec())
    }

    #[test]
    fn any_three_different_parts_of_one_split_restore_the_secret() {
        let parts = texts();
        let others = texts();
        for subset in 0..32_u8 {
            let chosen: Vec<_> = (0..5)
                .filter(|bit| subset >> bit & 1 == 1)
                .map(|at| &parts[at])
                .collect();
            let expected = (chosen.len() >= 3).then(|| b"secret".to_vec());
            assert_eq!(combined(&chosen), expected);
            assert_eq!(combined(&chosen.repeat(2)), expected);
        }
        assert_eq!(combined(&[&parts[0], &parts[1], &others[2]]), None);
    }

    #[test]
    fn a_changed_part_is_read_correctly_or_refused() {
        let text = texts().remove(0);
        let mailed = format!("\u{feff}{}", text.to_lowercase().replace('\n', " \r\n> "));
        let utf16: Vec<u8> = mailed.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for file in [mailed.as_bytes(), &utf16] {
            assert_eq!(KitPart::parse(file).unwrap().to_text(), text);
        }
        for (at, byte) in (0..text.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
            let mut changed = text.clone().into_bytes();
            changed[at] = byte;
            assert!(
                KitPart::parse(&changed)
                    .ok()
                    .is_none_or(|part| part.to_text() == text)
            );
        }
    }
}
