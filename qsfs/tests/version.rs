//! The version tells builds apart: each release records its formats and protocols, and the packaging agrees with it.
//! These tests only read files of the repository.

#![expect(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Maps the file name and the name of a constant to its value. Without the directory, a file can move freely.
type Constants = BTreeMap<String, String>;

fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn read(path: &str) -> String {
    fs::read_to_string(workspace().join(path)).unwrap()
}

fn numbers(version: &str) -> Vec<u32> {
    let parts = version.split('.');
    parts.map(|part| part.parse().unwrap()).collect()
}

/// Returns the name and the value if the line defines the version of a format or protocol.
fn format_constant(line: &str) -> Option<(&str, &str)> {
    let (name, rest) = line.split_once("const ")?.1.split_once(": ")?;
    let value = rest.split_once(" = ")?.1.strip_suffix(';')?;
    let is_format = ["VERSION", "FORMAT", "FEATURE_LEVEL", "MAGIC"]
        .iter()
        .any(|suffix| name.ends_with(suffix));
    let is_literal =
        value.starts_with(|first: char| first.is_ascii_digit()) || value.contains("b\"");
    (is_format && is_literal).then_some((name, value))
}

fn collect_constants(dir: &Path, found: &mut Constants) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let file = path.file_name().unwrap().to_str().unwrap();
        if ["tests", "tests.rs"].contains(&file) {
            continue;
        }
        if path.is_dir() {
            collect_constants(&path, found);
        } else if file.ends_with(".rs") {
            let source = fs::read_to_string(&path).unwrap();
            for (name, value) in source.lines().filter_map(format_constant) {
                let earlier = found.insert(format!("{file} {name}"), value.to_owned());
                assert_eq!(earlier, None, "two files called {file} define {name}");
            }
        }
    }
}

fn constants_in_sources() -> Constants {
    let manifest = read("Cargo.toml");
    let members = manifest.split_once("\nmembers = [").unwrap().1;
    let members = members.split_once(']').unwrap().0;
    let mut found = Constants::new();
    for member in members.split('"').skip(1).step_by(2) {
        if member != "jepsen-tests" {
            collect_constants(&workspace().join(member).join("src"), &mut found);
        }
    }
    found
}

/// Returns the constants that `formats.txt` gives for this version of the program.
fn recorded_constants() -> Constants {
    let mut recorded = Constants::new();
    let mut previous = Vec::new();
    for section in read("qsfs/tests/formats.txt").split("\n[").skip(1) {
        let (version, lines) = section.split_once("]\n").unwrap();
        assert!(previous < numbers(version), "the sections must rise");
        previous = numbers(version);
        assert!(
            previous <= numbers(VERSION),
            "formats.txt has a section for {version}: raise the version in Cargo.toml"
        );
        let mut changed = Constants::new();
        for (name, value) in lines.lines().filter_map(|line| line.split_once(" = ")) {
            let earlier = changed.insert(name.to_owned(), value.to_owned());
            assert_eq!(earlier, None, "{name} changes twice in version {version}");
        }
        recorded.extend(changed);
    }
    recorded
}

/// Two releases with different formats both called themselves 0.1.0, so `doctor` could not tell them apart.
#[test]
fn every_format_and_protocol_is_recorded_with_its_release() {
    let found = constants_in_sources();
    let recorded = recorded_constants();
    let changed: Vec<_> = found
        .iter()
        .filter(|(name, value)| recorded.get(*name) != Some(value))
        .map(|(name, value)| format!("{name} = {value}"))
        .collect();
    assert!(
        changed.is_empty(),
        "formats have changed: add these lines to the section of the next release in qsfs/tests/formats.txt (if a \
         constant was only renamed or moved, correct its line):\n{}",
        changed.join("\n")
    );
    for name in recorded.keys() {
        assert!(
            found.contains_key(name),
            "{name} is no longer in the sources: correct qsfs/tests/formats.txt"
        );
    }
}

#[test]
fn the_chart_and_the_manifests_have_the_version_of_the_program() {
    let chart = read("packaging/kubernetes/chart/Chart.yaml");
    assert!(
        chart.contains(&format!("\nversion: {VERSION}\n")),
        "{chart}"
    );
    for file in ["chart/values.yaml", "qsfs.yaml"] {
        let text = read(&format!("packaging/kubernetes/{file}"));
        let images: Vec<_> = text.split("localhost/qsfs:").skip(1).collect();
        assert!(!images.is_empty(), "{file} has no image");
        for rest in images {
            assert_eq!(rest.split(['"', '\n']).next(), Some(VERSION), "{file}");
        }
    }
}
