//! Checks that documentation and code agree where both list the same things.

use std::fs;
use std::path::Path;

fn repository(path: &str) -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    fs::read_to_string(root.join(path)).unwrap()
}

/// `docs/reference/zdb.md` lists every difference from 0-db with its test.
#[test]
fn every_documented_difference_from_0_db_has_a_test() {
    let sources: String = [
        "storage/zdb/tests/protocol/commands.rs",
        "storage/zdb/tests/protocol/framing.rs",
        "storage/zdb/tests/protocol/namespaces.rs",
        "storage/zdb/tests/protocol/sessions.rs",
        "qsfs/tests/end_to_end/zdb_server.rs",
    ]
    .map(repository)
    .concat();
    let page = repository("docs/reference/zdb.md");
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
                "docs/reference/zdb.md names a test that is not there: {test}"
            );
        }
    }
}
