//! Shamir's secret sharing of a recovery kit. Too few parts reveal only the length of the kit.
//!
//! `docs/internals/format.md` describes the file of a part.

use super::{KIT_BYTES_MAX, RecoveryKit, explanation};
use blahaj::{Share, Sharks};
use data_encoding::BASE32_NOPAD;
use qsfs_proto::ErrorKind;
use qsfs_zstor::random::os_random;
use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;
use zeroize::Zeroizing;

const VERSION: u8 = 1;
const BEGIN: &str = "BEGIN QSFS KIT PART";
const END: &str = "END QSFS KIT PART";
const CHECKSUM_BYTES: usize = 8;
const COLUMNS: usize = 64;

/// Why a part cannot be read, or why parts do not restore a kit.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KitPartError {
    /// The number of needed parts is below 2, so that one part would reveal the kit, or above the number of parts, so
    /// that the kit could never be restored.
    #[error("--needed must be at least 2, and at most --parts")]
    Threshold,
    /// The file cannot be read.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The file lacks the first or the last line of a part.
    #[error("it is not a part of a recovery kit, or its end is missing")]
    NotAPart,
    /// The text was changed.
    #[error("it is damaged: its checksum does not match")]
    Damaged,
    /// A newer program wrote the part.
    #[error("its version is not known; use a newer qsfs")]
    UnknownVersion,
    /// The checksum matches, but the part holds no share.
    #[error("{0}")]
    Share(&'static str),
    /// No part was given.
    #[error("none of the files is a usable part")]
    NoParts,
    /// The parts do not belong together.
    #[error("the parts come from different runs of `qsfs key split`, and cannot be mixed")]
    Mixed,
    /// More parts are needed.
    #[error("{needed} different parts are needed, and there are only {found}")]
    TooFew {
        /// The number of parts that restore the kit.
        needed: u8,
        /// The number of different parts that were given.
        found: usize,
    },
}

impl KitPartError {
    /// Returns the kind of this error.
    pub const fn kind(&self) -> ErrorKind {
        match self {
            Self::Threshold | Self::NoParts | Self::Mixed | Self::TooFew { .. } => {
                ErrorKind::InvalidInput
            }
            Self::Io(_)
            | Self::NotAPart
            | Self::Damaged
            | Self::UnknownVersion
            | Self::Share(_) => ErrorKind::Other,
        }
    }
}

/// How a kit is split: into how many parts, and how many of them restore it.
#[derive(Debug, Clone, Copy)]
pub struct KitSplit {
    parts: u8,
    needed: u8,
}

impl KitSplit {
    /// Checks that `needed` is at least 2 and at most `parts`.
    pub fn new(parts: u8, needed: u8) -> Result<Self, KitPartError> {
        if !(2..=parts).contains(&needed) {
            return Err(KitPartError::Threshold);
        }
        Ok(Self { parts, needed })
    }

    /// Splits a kit, and returns the text of each part's file, from part 1 on.
    pub fn texts(self, kit: &RecoveryKit) -> Vec<String> {
        let Self { parts, needed } = self;
        let text = |part: KitPart| {
            explanation::of_part(kit.volume.as_str(), part.share.x.0, parts, needed)
                + &part.to_text()
        };
        deal(kit.to_text().as_bytes(), needed)
            .take(parts.into())
            .map(text)
            .collect()
    }
}

/// One part of a split recovery kit.
pub struct KitPart {
    /// A random id that all parts of one split share.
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

    fn parse(file: &[u8]) -> Result<Self, KitPartError> {
        let text = qsfs_proto::text::decode(file).to_ascii_uppercase();
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        let (body, _) = text
            .split_once(BEGIN)
            .and_then(|(_, rest)| rest.split_once(END))
            .ok_or(KitPartError::NotAPart)?;
        // Base32 lacks these digits, because they look like letters.
        let as_letter = |byte| match byte {
            b'0' => b'O',
            b'1' => b'I',
            b'8' => b'B',
            other => other,
        };
        let letters = body.bytes().filter(u8::is_ascii_alphanumeric);
        let letters: Vec<u8> = letters.map(as_letter).collect();
        let bytes = BASE32_NOPAD.decode(&letters).unwrap_or_default();
        let checked = bytes
            .split_last_chunk::<CHECKSUM_BYTES>()
            .filter(|(content, checksum)| blake3::hash(content).as_bytes().starts_with(*checksum));
        let (content, _) = checked.ok_or(KitPartError::Damaged)?;
        let Some((&[VERSION, needed, ref split @ ..], share)) = content.split_first_chunk::<10>()
        else {
            return Err(KitPartError::UnknownVersion);
        };
        Ok(Self {
            split: *split,
            needed,
            share: Share::try_from(share).map_err(KitPartError::Share)?,
        })
    }

    /// Reads the file of a part.
    pub fn load(path: &Path) -> Result<Self, KitPartError> {
        let mut bytes = Vec::new();
        std::fs::File::open(path)?
            .take(KIT_BYTES_MAX)
            .read_to_end(&mut bytes)?;
        Self::parse(&bytes)
    }
}

fn deal(secret: &[u8], needed: u8) -> impl Iterator<Item = KitPart> {
    let split = os_random();
    let shares: Vec<Share> = Sharks(needed).dealer(secret).collect();
    shares.into_iter().map(move |share| KitPart {
        split,
        needed,
        share,
    })
}

/// Restores the text of a kit from its parts. A part that is given twice counts once.
pub fn combine(parts: &[KitPart]) -> Result<Zeroizing<Vec<u8>>, KitPartError> {
    let first = parts.first().ok_or(KitPartError::NoParts)?;
    if parts.iter().any(|part| part.split != first.split) {
        return Err(KitPartError::Mixed);
    }
    let shares: BTreeMap<_, _> = parts
        .iter()
        .map(|part| (part.share.x.0, &part.share))
        .collect();
    let secret = Sharks(first.needed)
        .recover(shares.values().copied())
        .map_err(|_| KitPartError::TooFew {
            needed: first.needed,
            found: shares.len(),
        })?;
    Ok(Zeroizing::new(secret))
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
        Some(combine(&parts).ok()?.to_vec())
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
