//! The paper kit: numbered lines that a person types in again.
//!
//! ```text
//!  5  key       3e25 274a 5e9c cfaa 49a7 d7f8 4a59 901d  / 7c1e
//! ```
//!
//! Each line ends with check digits over its number, its label and its value, so a slip is traced to its line. The
//! last line has a checksum of all others. Lines may come in any order or twice, and all other text is ignored.
//!
//! Invariants: [`read`] returns only fields that the checksum has confirmed, and its errors hold only line numbers.

use super::KEY_DIGITS;
use super::explanation;
use super::text::{Fields, PAPER_KIT_VERSION, TextError, checksum, hexadecimal};
use qsfs_proto::api::Secret;
use qsfs_proto::identity::IdentityPem;
use qsfs_proto::text;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use zeroize::Zeroizing;

/// Version of the paper kit with numbered lines.
const NUMBERED_KIT_VERSION: u32 = 4;
/// Version of such a kit that has retired keys.
const RETIRED_KIT_VERSION: u32 = 5;
const CHECK_DIGITS: usize = 4;
/// Hexadecimal digits in a line, and in one group of a line.
const LINE_DIGITS: usize = 32;
const GROUP_DIGITS: usize = 4;
/// A text without a correct line still counts as a paper kit if so many of its lines begin like those of one.
const SIMILAR_LINES_MIN: usize = 3;
/// A mistyped line whose number is further than this behind the last correct line is taken for a note.
const MISTYPED_AT_END_MAX: u16 = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Label {
    Version,
    Name,
    Volume,
    KeyId,
    Key,
    Retired,
    Cluster,
    Node,
    Checksum,
}

impl Label {
    /// `KeyId` precedes `Key`, with whose word it begins.
    const ALL: [Self; 9] = [
        Self::Version,
        Self::Name,
        Self::Volume,
        Self::KeyId,
        Self::Key,
        Self::Retired,
        Self::Cluster,
        Self::Node,
        Self::Checksum,
    ];

    const fn word(self) -> &'static str {
        match self {
            Self::Version => "version",
            Self::Name => "name",
            Self::Volume => "volume",
            Self::KeyId => "keyid",
            Self::Key => "key",
            Self::Retired => "retired",
            Self::Cluster => "cluster",
            Self::Node => "node",
            Self::Checksum => "checksum",
        }
    }

    const fn is_hexadecimal(self) -> bool {
        !matches!(self, Self::Name | Self::Retired | Self::Node)
    }
}

#[derive(PartialEq, Eq)]
struct PaperLine {
    number: u16,
    label: Label,
    value: Zeroizing<String>,
}

impl PaperLine {
    /// The text that the check digits and the checksum cover.
    fn canonical(&self) -> Zeroizing<String> {
        let (number, word) = (self.number, self.label.word());
        Zeroizing::new(format!("{number} {word} {}\n", *self.value))
    }

    fn check(&self) -> String {
        checksum(&self.canonical())[..CHECK_DIGITS].to_owned()
    }

    fn print(&self) -> Zeroizing<String> {
        let mut value = Zeroizing::new(String::with_capacity(2 * self.value.len()));
        for (at, char) in self.value.chars().enumerate() {
            if self.label.is_hexadecimal() && at > 0 && at % GROUP_DIGITS == 0 {
                value.push(' ');
            }
            value.push(char);
        }
        let (number, word, check) = (self.number, self.label.word(), self.check());
        Zeroizing::new(format!(
            "{number:>2}  {word:<8}  {:<39}  / {check}\n",
            *value
        ))
    }

    /// Reads what follows the label of a line, without white space. Returns `None` unless the check digits confirm it.
    fn parse(number: u16, label: Label, rest: &str) -> Option<Self> {
        let (at, _) = rest.char_indices().nth_back(CHECK_DIGITS - 1)?;
        let check = hexadecimal(&rest[at..]);
        let typed = rest[..at].trim_matches([':', '=', '/', '|', '\\']);
        let meant = match label.is_hexadecimal() {
            true => vec![hexadecimal(typed)],
            false => vec![
                typed.to_owned(),
                typed.to_ascii_lowercase(),
                typed.to_ascii_uppercase(),
                typed.chars().map(as_digit).collect(),
            ],
        };
        let mut lines = meant.into_iter().map(|value| Self {
            number,
            label,
            value: Zeroizing::new(value),
        });
        lines.find(|line| line.check() == check)
    }
}

/// Returns the digit that a letter looks like, or else the character itself.
const fn as_digit(char: char) -> char {
    match char {
        'o' | 'O' => '0',
        'i' | 'I' | 'l' | 'L' => '1',
        other => other,
    }
}

fn checksum_of<'a>(lines: impl IntoIterator<Item = &'a PaperLine>) -> String {
    let mut all = Zeroizing::new(String::new());
    for line in lines {
        all.push_str(&line.canonical());
    }
    checksum(&all)
}

/// Returns the page to print.
pub(super) fn write(fields: &Fields) -> Zeroizing<String> {
    let retired = Some(fields.retired_keys.as_str()).filter(|retired| !retired.is_empty());
    let version = retired
        .map_or(NUMBERED_KIT_VERSION, |_| RETIRED_KIT_VERSION)
        .to_string();
    let keys = Zeroizing::new([fields.former_keys.as_str(), &fields.key.0].concat());
    let mut values = vec![
        (Label::Version, version.as_str()),
        (Label::Name, &fields.volume),
        (Label::Volume, &fields.volume_id),
        (Label::KeyId, &fields.key_id),
    ];
    let starts = (0..keys.len()).step_by(LINE_DIGITS);
    values.extend(starts.map(|at| (Label::Key, &keys[at..at + LINE_DIGITS])));
    values.extend(retired.map(|retired| (Label::Retired, retired)));
    values.push((Label::Cluster, &fields.cluster));
    values.extend(fields.endpoints.iter().map(|node| (Label::Node, &node[..])));
    let line = |number, label, value: &str| PaperLine {
        number,
        label,
        value: Zeroizing::new(value.to_owned()),
    };
    let mut lines: Vec<_> = (1..u16::MAX)
        .zip(values)
        .map(|(number, (label, value))| line(number, label, value))
        .collect();
    let last = lines.last().map_or(0, |line| line.number) + 1;
    lines.push(line(last, Label::Checksum, &checksum_of(&lines)));
    let mut page = Zeroizing::new(explanation::of_paper(&fields.volume, last));
    for line in &lines {
        page.push_str(&line.print());
    }
    page
}

/// Why the lines of a paper kit cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum PaperError {
    #[error(
        "{0}; compare with the paper, and type the number and the four characters at the end of each line too"
    )]
    Slips(Slips),
    #[error("line {0} is there twice, with different contents; type in only one paper kit")]
    Twice(u16),
    #[error(
        "each line is right in itself, but together they do not match the checksum in line {0}; take all lines from \
         the same paper kit, and compare them with it"
    )]
    Mismatch(u16),
}

/// The numbers of the lines that have no correct copy.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Slips {
    mistyped: Vec<u16>,
    missing: Vec<u16>,
}

impl fmt::Display for Slips {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let say = |numbers: &[u16], one: &str, several: &str| {
            let (last, before) = numbers.split_last()?;
            let before: Vec<_> = before.iter().map(u16::to_string).collect();
            Some(match before.is_empty() {
                true => format!("line {last} {one}"),
                false => format!("lines {} and {last} {several}", before.join(", ")),
            })
        };
        let mistyped = say(&self.mistyped, "has a typing slip", "have typing slips");
        let missing = say(&self.missing, "is missing", "are missing");
        let all: Vec<_> = mistyped.into_iter().chain(missing).collect();
        f.write_str(&all.join(", and "))
    }
}

/// What was found in a typed text.
#[derive(Default)]
struct TypedLines {
    correct: BTreeMap<u16, PaperLine>,
    /// The numbers with which any line begins.
    numbers: BTreeSet<u16>,
    /// How many lines begin with a number and a label.
    similar: usize,
    /// A number that two different correct lines have.
    twice: Option<u16>,
}

impl TypedLines {
    fn add(&mut self, line: &str) -> Option<()> {
        let line = text::compact(line);
        let line = line.trim_start_matches(['#', '*', '-']);
        let rest = line.trim_start_matches(|char| as_digit(char).is_ascii_digit());
        let number = hexadecimal(&line[..line.len() - rest.len()]).parse().ok()?;
        self.numbers.insert(number);
        let rest = rest.trim_start_matches(['.', ':', ')']);
        let (label, rest) = Label::ALL.into_iter().find_map(|label| {
            let (word, rest) = rest.split_at_checked(label.word().len())?;
            word.eq_ignore_ascii_case(label.word())
                .then_some((label, rest))
        })?;
        self.similar += 1;
        let line = PaperLine::parse(number, label, rest)?;
        if self
            .correct
            .get(&number)
            .is_some_and(|other| *other != line)
        {
            self.twice.get_or_insert(number);
        }
        self.correct.insert(number, line);
        Some(())
    }

    /// The number of the line with the checksum, or the lowest that it can have.
    fn last_number(&self) -> u16 {
        let mut lines = self.correct.values();
        if let Some(line) = lines.find(|line| line.label == Label::Checksum) {
            return line.number;
        }
        let correct = self.correct.keys().next_back().copied().unwrap_or(0);
        let near = self
            .numbers
            .range(..=correct.saturating_add(MISTYPED_AT_END_MAX));
        let typed = near.max().copied().unwrap_or(0);
        typed.max(correct.saturating_add(1))
    }

    fn check(&self) -> Result<(), PaperError> {
        if let Some(number) = self.twice {
            return Err(PaperError::Twice(number));
        }
        let last = self.last_number();
        let lacking = (1..=last).filter(|number| !self.correct.contains_key(number));
        let (mistyped, missing): (Vec<_>, Vec<_>) =
            lacking.partition(|number| self.numbers.contains(number));
        if !mistyped.is_empty() || !missing.is_empty() {
            return Err(PaperError::Slips(Slips { mistyped, missing }));
        }
        let found = checksum_of(self.correct.range(..last).map(|(_, line)| line));
        match self.correct.get(&last) {
            Some(stated) if *stated.value == found => Ok(()),
            _ => Err(PaperError::Mismatch(last)),
        }
    }

    /// The values with this label, in the lines that the checksum covers.
    fn values(&self, label: Label) -> impl Iterator<Item = &str> {
        let lines = self.correct.range(..self.last_number());
        let labelled = lines.filter(move |(_, line)| line.label == label);
        labelled.map(|(_, line)| line.value.as_str())
    }

    fn into_fields(self) -> Result<Fields, TextError> {
        let joined = |label| self.values(label).collect::<String>();
        if let Ok(version) = joined(Label::Version).parse()
            && ![NUMBERED_KIT_VERSION, RETIRED_KIT_VERSION].contains(&version)
        {
            return Err(TextError::UnknownVersion(version));
        }
        self.check()?;
        let keys = Zeroizing::new(joined(Label::Key));
        let (former_keys, key) = keys
            .split_at_checked(keys.len().saturating_sub(KEY_DIGITS))
            .unwrap_or_default();
        Ok(Fields {
            version: PAPER_KIT_VERSION,
            volume: joined(Label::Name),
            volume_id: joined(Label::Volume),
            key_id: joined(Label::KeyId),
            key: Secret(key.to_owned()),
            former_keys: former_keys.to_owned(),
            retired_keys: joined(Label::Retired),
            cluster: joined(Label::Cluster),
            endpoints: self.values(Label::Node).map(str::to_owned).collect(),
            identity: IdentityPem {
                certificate: String::new(),
                key: Secret(String::new()),
                ca: String::new(),
            },
        })
    }
}

/// Reads a tidied text. Returns `None` if it is not a paper kit with numbered lines.
pub(super) fn read(tidy: &str) -> Option<Result<Fields, TextError>> {
    let mut typed = TypedLines::default();
    for line in tidy.lines() {
        typed.add(line);
    }
    // Without its number, a line still ends with a slash and its check digits.
    let has_check = |line: &&str| {
        let check = line.rsplit_once(" / ").map(|(_, check)| check.trim());
        check.is_some_and(|check| {
            check.len() == CHECK_DIGITS && check.chars().all(|char| char.is_ascii_hexdigit())
        })
    };
    let similar = typed.similar.max(tidy.lines().filter(has_check).count());
    let is_paper = !typed.correct.is_empty() || similar >= SIMILAR_LINES_MIN;
    is_paper.then(|| typed.into_fields())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use crate::kit::RecoveryKit;
    use crate::kit::tests::kit;
    use proptest::prelude::{ProptestConfig, any, prop_assert, prop_assert_eq, proptest};
    use proptest::sample::Index;
    use proptest::test_runner::RngSeed;
    use std::path::Path;

    /// The nine numbered lines of a kit, which are the same in every run.
    fn lines_of(kit: &RecoveryKit) -> Vec<String> {
        let page = kit.to_paper();
        let numbered = page.lines().filter(|line| line.contains("  / "));
        numbered.map(str::to_owned).collect()
    }

    fn read(bytes: &[u8]) -> Result<String, String> {
        match RecoveryKit::read(bytes, Path::new("k")) {
            Ok((kit, _)) => Ok(kit.to_paper().to_string()),
            Err(error) => Err(error.to_string()),
        }
    }

    #[test]
    fn a_paper_kit_is_read_as_people_type_and_save_it() {
        let mut kit = kit().rotated();
        kit.endpoints = vec!["10.0.0.1:7400".into(), "[fd00::1]:7400".into()];
        let page = kit.to_paper().to_string();
        assert!(page.lines().all(|line| line.len() <= 76), "{page}");
        let lines = lines_of(&kit);
        let typed = lines.join("\n");
        let reversed: Vec<_> = lines.iter().rev().cloned().collect();
        let utf16 = page.replace('\n', "\r\n");
        let utf16 = utf16.encode_utf16().flat_map(u16::to_le_bytes);
        for bytes in [
            page.clone().into(),
            page.to_uppercase().into(),
            format!("\u{feff}{typed}").into(),
            [0xff, 0xfe].into_iter().chain(utf16).collect::<Vec<u8>>(),
            typed.replace([' ', '/'], "").into(),
            typed.replace(' ', "\t").replace('\n', "\r\n\r\n> ").into(),
            typed.replace('0', "O").replace('1', "l").into(),
            reversed.join("\n").into(),
            format!("{typed}\n{}\n12 May: copied for Anna", lines[4]).into(),
        ] {
            let shown = String::from_utf8_lossy(&bytes);
            assert_eq!(read(&bytes).as_ref(), Ok(&page), "{shown}");
        }
    }

    #[test]
    fn an_error_names_the_lines_and_never_quotes_them() {
        let lines = lines_of(&kit());
        let other = lines_of(&RecoveryKit {
            volume: "other".parse().unwrap(),
            ..kit()
        });
        let refusal = |change: &dyn Fn(&mut Vec<String>), expected: &str| {
            let mut typed = lines.clone();
            change(&mut typed);
            let error = read(typed.join("\n").as_bytes()).unwrap_err();
            assert!(
                error.contains(expected) && !error.contains("abab"),
                "{error}"
            );
        };
        refusal(&|typed| drop(typed.remove(4)), "line 5 is missing");
        refusal(
            &|typed| typed.iter_mut().for_each(|line| drop(line.drain(..2))),
            "type the number",
        );
        refusal(&|typed| drop(typed.pop()), "line 9 is missing");
        refusal(&|typed| typed[3] = lines[2].clone(), "line 4 is missing");
        refusal(
            &|typed| typed[5] = lines[5].replacen("ab", "a6", 1),
            "line 6 has a typing slip",
        );
        refusal(
            &|typed| typed[4] = lines[4].replacen("ab", "ba", 1),
            "line 5 has a typing slip",
        );
        let swap = |typed: &mut Vec<String>| {
            typed[2] = lines[3].replacen('4', "3", 1);
            typed[3] = lines[2].replacen('3', "4", 1);
            typed.remove(0);
        };
        refusal(
            &swap,
            "lines 3 and 4 have typing slips, and line 1 is missing",
        );
        refusal(
            &|typed| typed.push(other[1].clone()),
            "line 2 is there twice",
        );
        refusal(&|typed| typed[1] = other[1].clone(), "checksum in line 9");
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 1_000, rng_seed: RngSeed::Fixed(67), ..ProptestConfig::default() })]

        #[test]
        fn a_slip_is_harmless_or_traced_to_its_line(
            line in 0..9_usize, at in any::<Index>(), removed in 0..3_usize, added in "[ -<>-~äß１]{0,2}",
        ) {
            let kit = kit();
            let mut lines = lines_of(&kit);
            let at = at.index(lines[line].len() + 1 - removed);
            lines[line].replace_range(at..at + removed, &added);
            match read(lines.join("\n").as_bytes()) {
                Ok(page) => prop_assert_eq!(page, kit.to_paper().to_string()),
                Err(error) => {
                    let number = line + 1;
                    let named = [format!("line {number} "), format!("lines {number} "), format!("lines {number},")];
                    prop_assert!(named.iter().any(|named| error.contains(named)), "{}", error);
                }
            }
        }
    }
}
