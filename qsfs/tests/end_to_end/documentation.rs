//! Checks that documentation and code agree where both list the same things.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

fn explained() -> BTreeSet<String> {
    let output = Command::new(env!("CARGO_BIN_EXE_qsfs"))
        .arg("explain")
        .output()
        .unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines().map(str::to_owned).collect()
}

fn repository(path: &str) -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    fs::read_to_string(root.join(path)).unwrap()
}

/// Quoted words in capitals that contain an underscore.
fn names(text: &str, quote: char) -> BTreeSet<String> {
    let is_name = |word: &&str| {
        word.contains('_')
            && word
                .chars()
                .all(|letter| letter.is_ascii_uppercase() || letter == '_')
    };
    text.split(quote)
        .filter(is_name)
        .map(str::to_owned)
        .collect()
}

#[test]
fn every_finding_of_metad_is_explained() {
    let files = [
        "findings",
        "metads",
        "outages",
        "certificates",
        "tails",
        "recovery",
        "pauses",
        "stranded",
    ];
    let texts = files.map(|file| repository(&format!("metad/src/node/status/{file}.rs")));
    let found = names(&texts.concat(), '"');
    assert!(found.len() > 15, "{found:?}");
    let missing: Vec<_> = found.difference(&explained()).cloned().collect();
    assert!(
        missing.is_empty(),
        "`qsfs explain` does not know {missing:?}"
    );
}

#[test]
fn every_explained_finding_is_in_the_operations_manual() {
    let documented = names(&repository("docs/operations.md"), '`');
    let missing: Vec<_> = explained().difference(&documented).cloned().collect();
    assert!(
        missing.is_empty(),
        "docs/operations.md does not list {missing:?}"
    );
}

/// `docs/zdb.md` lists every difference from 0-db with its test.
#[test]
fn every_documented_difference_from_0_db_has_a_test() {
    let sources: String = [
        "zdb/tests/protocol/commands.rs",
        "zdb/tests/protocol/framing.rs",
        "zdb/tests/protocol/namespaces.rs",
        "zdb/tests/protocol/sessions.rs",
        "qsfs/tests/end_to_end/zdb_server.rs",
    ]
    .map(repository)
    .concat();
    let page = repository("docs/zdb.md");
    let table = page
        .split("## Where it differs")
        .nth(1)
        .and_then(|rest| rest.split("\n## ").next())
        .unwrap();
    let rows: Vec<&str> = table.lines().filter(|line| line.contains(" | ")).collect();
    assert!(rows.len() > 15, "{rows:?}");
    for row in &rows[1..] {
        let tests = row.trim_end_matches(" |").rsplit(" | ").next().unwrap();
        for test in tests.split('`').skip(1).step_by(2) {
            let is_file = test.contains('/');
            assert!(
                is_file || sources.contains(&format!("fn {test}()")),
                "docs/zdb.md names a test that is not there: {test}"
            );
        }
    }
}
