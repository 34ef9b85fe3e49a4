//! Text format of a recovery kit: the fields as TOML, a second copy of them in a comment, and a checksum in the last
//! line.
//!
//! A kit may be the only copy of a key, and it passes through editors, mail programs and printers. Therefore the fields
//! are parsed and serialized again before the checksum is compared, so that changes of the formatting are accepted.
//! Damaged fields are restored from the second copy. In a kit without a second copy (version 1bb4389 wrote none), a
//! single wrong character is found by trying all replacements until the checksum matches.
//!
//! Invariant: everything that [`read`] returns, including the key, was verified by a checksum.

use super::paper::{self, PaperError};
use super::{KEY_DIGITS, explanation};
use data_encoding::BASE64;
use qsfs_proto::api::Secret;
use qsfs_proto::identity::IdentityPem;
use qsfs_proto::text;
use serde::Serialize;
use toml::de::{DeTable, DeValue};
use zeroize::{Zeroize, Zeroizing};

/// Version of the format that is written.
pub(super) const KIT_VERSION: u32 = 1;
/// Version of a kit that also has former keys.
pub(super) const ROTATED_KIT_VERSION: u32 = 2;
/// Version of a kit without a certificate, as in a state directory. Version 0.8.0 also printed paper kits so.
pub(super) const PAPER_KIT_VERSION: u32 = 3;

// The checksums cover these texts. Changing a word would make all edited kits unreadable. Kit files now begin with an
// explanation instead of `HEADING`, but the checksum of their second copy still covers `HEADING`.
const HEADING: &str = "# QSFS recovery kit. Whoever has this file can read the volume; without it, nobody can.\n\
    # Keep a copy where neither this machine nor the backends are: on paper, on a stick, in a vault.\n\
    # Use: qsfs mount VOLUME DIR --kit THIS_FILE [--takeover]\n\n";
const COPY_HEADING: &str =
    "# The same once more, should a line above get damaged. qsfs reads either.\n";
const COPY_LABEL: &str = "QSFS RECOVERY KIT";
const CHECKSUM: &str = "# checksum ";
/// Hexadecimal digits of an id.
const ID_DIGITS: usize = 32;
const CHECKSUM_DIGITS: usize = 16;
/// Characters per line of the second copy, few enough that mail programs do not wrap it.
const COPY_COLUMNS: usize = 64;
/// The characters that can occur in the values of fields. Other characters occur only in field names and punctuation,
/// which must be intact for a damaged kit to be repaired.
const CHARACTERS: &[u8] =
    b"0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ+/=.:-_[]";

/// The fields in the order in which they are written.
#[derive(Serialize)]
pub(super) struct Fields {
    pub(super) version: u32,
    pub(super) volume: String,
    pub(super) volume_id: String,
    pub(super) key_id: String,
    pub(super) key: Secret,
    /// The keys before rotations, the oldest first, without separators.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) former_keys: String,
    /// How many of these are retired, and since which epoch, as `COUNT-EPOCH`. Earlier versions ignore this field.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) retired_keys: String,
    pub(super) cluster: String,
    pub(super) endpoints: Vec<String>,
    #[serde(skip_serializing_if = "is_absent")]
    pub(super) identity: IdentityPem,
}

fn is_absent(identity: &IdentityPem) -> bool {
    identity.certificate.is_empty()
}

impl Drop for Fields {
    fn drop(&mut self) {
        self.key.0.zeroize();
        self.former_keys.zeroize();
        self.identity.key.0.zeroize();
    }
}

/// Why a text is not a usable kit. The messages never quote the text, which contains the key.
#[derive(Debug, thiserror::Error)]
pub(super) enum TextError {
    #[error("version {0} is not known; use a newer qsfs")]
    UnknownVersion(u32),
    #[error(
        "its last line, the checksum, is missing: this is no recovery kit, or its end was cut off"
    )]
    NoChecksum,
    #[error(
        "its content does not match its checksum{}, so that its key may be wrong: use another copy, or compare this \
         one with it",
        unreadable_note(unreadable)
    )]
    Mismatch { unreadable: Vec<&'static str> },
    #[error(transparent)]
    Paper(#[from] PaperError),
}

fn unreadable_note(fields: &[&str]) -> String {
    match fields {
        [] => String::new(),
        fields => format!(" ({} cannot be read)", fields.join(", ")),
    }
}

/// Reads a kit. Also returns the names of the fields that were damaged and restored.
pub(super) fn read(bytes: &[u8]) -> Result<(Fields, Vec<&'static str>), TextError> {
    let raw = text::decode(bytes);
    let tidy = text::tidy(&raw);
    if let Some(fields) = paper::read(&tidy) {
        return Ok((fields?, Vec::new()));
    }
    let fields = Fields::read(&tidy);
    let stated = stated_checksum(&tidy);
    if let Some(stated) = &stated {
        // The checksum may cover the text with the second copy or without it. The text as it was found is tried too,
        // in case another version arranges it differently.
        let checksums = [
            stated_checksum(&fields.to_file()),
            stated_checksum(&fields.to_former_file()),
            Some(fields.checksum()),
            raw.rfind(CHECKSUM).map(|at| checksum(&raw[..at])),
        ];
        if checksums
            .iter()
            .flatten()
            .any(|checksum| checksum == stated)
        {
            return Ok((fields, Vec::new()));
        }
    }
    if let Some(copy) = second_copy(&tidy) {
        let damaged = fields.differences(&copy);
        return Ok((copy, damaged));
    }
    if fields.version > PAPER_KIT_VERSION {
        return Err(TextError::UnknownVersion(fields.version));
    }
    let stated = stated.ok_or(TextError::NoChecksum)?;
    // A paper kit of version 3 may have been typed in capitals.
    let lowercase = Fields::read(&Zeroizing::new(tidy.to_ascii_lowercase()));
    if lowercase.checksum() == stated {
        return Ok((lowercase, Vec::new()));
    }
    if let Some(mended) = fields.with_one_character_changed(&stated) {
        let damaged = fields.differences(&mended);
        return Ok((mended, damaged));
    }
    Err(TextError::Mismatch {
        unreadable: fields.missing(),
    })
}

impl Fields {
    /// Parses all fields that can be recognised. The others stay empty, so that no checksum matches.
    fn read(tidy: &str) -> Self {
        let (table, _) = DeTable::parse_recoverable(tidy);
        let table = table.get_ref();
        let identity = match table.get("identity").map(|value| value.get_ref()) {
            Some(DeValue::Table(table)) => Some(table),
            _ => None,
        };
        let one = |name| string(table, name).map_or_else(String::new, |value| value.to_string());
        let digits = |name| hexadecimal(&one(name));
        let pem = |name| {
            let value = identity.and_then(|table| string_as_is(table, name));
            value.map_or_else(String::new, |value| match text::pem(value) {
                Some(pem) => pem.to_string(),
                None => value.to_owned(),
            })
        };
        let endpoints = match table.get("endpoints").map(|value| value.get_ref()) {
            Some(DeValue::Array(values)) => values
                .iter()
                .filter_map(|value| value.get_ref().as_str())
                .map(|value| text::compact(value).to_string())
                .collect(),
            _ => Vec::new(),
        };
        let version = match table.get("version").map(|value| value.get_ref()) {
            Some(DeValue::Integer(number)) => number.as_str().parse().ok(),
            Some(DeValue::String(text)) => text.parse().ok(),
            _ => None,
        };
        Self {
            version: version.unwrap_or_default(),
            volume: one("volume"),
            volume_id: digits("volume_id"),
            key_id: digits("key_id"),
            key: Secret(digits("key")),
            former_keys: digits("former_keys"),
            retired_keys: one("retired_keys"),
            cluster: digits("cluster"),
            endpoints,
            identity: IdentityPem {
                certificate: pem("certificate"),
                key: Secret(pem("key")),
                ca: pem("ca"),
            },
        }
    }

    pub(super) fn for_paper(mut self) -> Self {
        self.version = PAPER_KIT_VERSION;
        self.identity.certificate.clear();
        self
    }

    /// Returns the fields and their checksum as text, without the second copy. This is the format of version 1bb4389.
    pub(super) fn to_text(&self) -> Zeroizing<String> {
        with_checksum(Zeroizing::new(format!("{HEADING}{}\n", *self.to_toml())))
    }

    /// Returns the text of a kit file, with the second copy. Version 1bb4389 can read the text, because the copy is a
    /// comment.
    pub(super) fn to_file(&self) -> Zeroizing<String> {
        self.to_file_with(&explanation::of_file(&self.volume))
    }

    /// Returns the text of a kit file as the versions up to 0.8.0 wrote it.
    pub(super) fn to_former_file(&self) -> Zeroizing<String> {
        self.to_file_with(HEADING)
    }

    fn to_file_with(&self, heading: &str) -> Zeroizing<String> {
        let body = self.to_toml();
        let copy = Zeroizing::new(format!("{}\n{CHECKSUM}{}\n", *body, self.checksum()));
        let encoded = Zeroizing::new(BASE64.encode(copy.as_bytes()));
        let mut text = Zeroizing::new(String::with_capacity(4 * copy.len()));
        text.push_str(heading);
        text.push_str(&body);
        text.push_str(&format!("\n{COPY_HEADING}# -----BEGIN {COPY_LABEL}-----\n"));
        for line in encoded.as_bytes().chunks(COPY_COLUMNS) {
            text.push_str("# ");
            text.extend(line.iter().copied().map(char::from));
            text.push('\n');
        }
        text.push_str(&format!("# -----END {COPY_LABEL}-----\n"));
        with_checksum(text)
    }

    fn to_toml(&self) -> Zeroizing<String> {
        Zeroizing::new(toml::to_string_pretty(self).expect("plain strings and numbers"))
    }

    /// Checksum of the fields without the second copy, as in version 1bb4389.
    fn checksum(&self) -> String {
        checksum(&Zeroizing::new(format!("{HEADING}{}", *self.to_toml())))
    }

    /// Repairs a single wrong character, by trying every character at every position until the checksum equals
    /// `stated`. That is about 150,000 texts, and takes less than a second.
    fn with_one_character_changed(&self, stated: &str) -> Option<Self> {
        let text = Zeroizing::new(format!("{HEADING}{}", *self.to_toml()));
        let mut bytes = Zeroizing::new(text.trim_end().as_bytes().to_vec());
        for at in HEADING.len()..bytes.len() {
            let found = bytes[at];
            if !CHARACTERS.contains(&found) {
                continue;
            }
            for other in CHARACTERS {
                bytes[at] = *other;
                if blake3::hash(&bytes).to_hex()[..CHECKSUM_DIGITS] == *stated {
                    return Some(Self::read(std::str::from_utf8(&bytes).ok()?));
                }
            }
            bytes[at] = found;
        }
        None
    }

    fn parts(&self) -> [(&'static str, &str); 8] {
        [
            ("volume", &self.volume),
            ("volume_id", &self.volume_id),
            ("key_id", &self.key_id),
            ("key", &self.key.0),
            ("cluster", &self.cluster),
            ("identity.certificate", &self.identity.certificate),
            ("identity.key", &self.identity.key.0),
            ("identity.ca", &self.identity.ca),
        ]
    }

    /// The fields that are absent, or that do not have the right number of hexadecimal digits.
    fn missing(&self) -> Vec<&'static str> {
        let is_unreadable = |&(name, value): &(&str, &str)| {
            let digits = match name {
                "key" => KEY_DIGITS,
                "volume_id" | "key_id" | "cluster" => ID_DIGITS,
                _ => return value.is_empty(),
            };
            value.len() != digits || !is_hexadecimal(value)
        };
        let missing = self.parts().into_iter().filter(is_unreadable);
        let is_needed =
            |name: &&str| self.version != PAPER_KIT_VERSION || !name.starts_with("identity.");
        missing.map(|part| part.0).filter(is_needed).collect()
    }

    fn differences(&self, right: &Self) -> Vec<&'static str> {
        let pairs = self.parts().into_iter().zip(right.parts());
        let mut names: Vec<_> = pairs
            .filter(|(mine, right)| mine != right)
            .map(|(mine, _)| mine.0)
            .collect();
        if self.endpoints != right.endpoints {
            names.push("endpoints");
        }
        if self.former_keys != right.former_keys {
            names.push("former_keys");
        }
        if self.retired_keys != right.retired_keys {
            names.push("retired_keys");
        }
        if self.version != right.version {
            names.push("version");
        }
        names
    }
}

fn string_as_is<'a>(table: &'a DeTable<'_>, name: &str) -> Option<&'a str> {
    table.get(name)?.get_ref().as_str()
}

fn string(table: &DeTable<'_>, name: &str) -> Option<Zeroizing<String>> {
    string_as_is(table, name).map(text::compact)
}

/// Normalises hexadecimal digits as users type them: in groups, in capitals, or with letters that look like digits.
pub(super) fn hexadecimal(value: &str) -> String {
    let digit = |char: char| match char.to_ascii_lowercase() {
        '-' | ':' => None,
        'o' => Some('0'),
        'i' | 'l' => Some('1'),
        other => Some(other),
    };
    value.chars().filter_map(digit).collect()
}

fn second_copy(tidy: &str) -> Option<Fields> {
    let (_, rest) = tidy.split_once(&format!("BEGIN {COPY_LABEL}-"))?;
    let (encoded, _) = rest.split_once("-END ")?;
    let is_base64 = |char: &char| char.is_ascii_alphanumeric() || "+/=".contains(*char);
    let encoded = Zeroizing::new(encoded.chars().filter(is_base64).collect::<String>());
    let text = Zeroizing::new(BASE64.decode(encoded.as_bytes()).ok()?);
    let text = std::str::from_utf8(&text).ok()?;
    let fields = Fields::read(text);
    (stated_checksum(text)? == fields.checksum()).then_some(fields)
}

fn is_hexadecimal(value: &str) -> bool {
    value.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns the last checksum in the text, however its line is spaced. A user's notes may follow the checksum.
fn stated_checksum(text: &str) -> Option<String> {
    let text = Zeroizing::new(text.to_ascii_lowercase());
    let stated = text.rmatch_indices("checksum").filter_map(|(at, word)| {
        let rest = text[at + word.len()..].chars();
        let digits = rest.filter(|char| !char.is_whitespace() && !":=-\"".contains(*char));
        let digits = hexadecimal(&digits.take(CHECKSUM_DIGITS).collect::<String>());
        (digits.len() == CHECKSUM_DIGITS).then_some(digits)
    });
    // A checksum with a slip is still better than none, because the error then says that it does not match.
    stated.min_by_key(|digits| !is_hexadecimal(digits))
}

fn with_checksum(mut text: Zeroizing<String>) -> Zeroizing<String> {
    let checksum = checksum(&text);
    text.push_str(&format!("{CHECKSUM}{checksum}\n"));
    text
}

pub(super) fn checksum(body: &str) -> String {
    blake3::hash(body.trim_end().as_bytes()).to_hex()[..CHECKSUM_DIGITS].to_owned()
}
