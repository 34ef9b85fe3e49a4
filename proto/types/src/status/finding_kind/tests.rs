//! Checks the names of the findings, and that the manual shows the table of the source.

#![expect(clippy::unwrap_used, reason = "tests")]

use super::FindingKind;
use super::table::ManualSection;
use crate::status::{Finding, StatusVerdict};
use std::path::Path;
use std::{env, fs};

const MANUAL_PAGE: &str = "docs/reference/findings.md";
const BEGIN: &str = "<!-- findings: begin -->\n";
const END: &str = "<!-- findings: end -->";

fn markdown_table(section: ManualSection) -> String {
    let mut table =
        format!("## {section:?}\n\n| finding | meaning | what to do |\n| --- | --- | --- |\n");
    for kind in FindingKind::ALL
        .iter()
        .filter(|kind| kind.section() == section)
    {
        table += &format!("| `{kind}` | {} | {} |\n", kind.meaning(), kind.advice());
    }
    table
}

#[test]
fn the_manual_shows_the_table_of_findings() {
    let sections = [
        ManualSection::Storage,
        ManualSection::Data,
        ManualSection::Metadata,
    ];
    let generated = sections.map(markdown_table).join("\n");
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .join(MANUAL_PAGE);
    let page = fs::read_to_string(&path).unwrap();
    let (before, rest) = page.split_once(BEGIN).unwrap();
    let (documented, after) = rest.split_once(END).unwrap();
    if env::var_os("QSFS_UPDATE_MANUAL").is_some() {
        fs::write(&path, [before, BEGIN, &generated, END, after].concat()).unwrap();
        return;
    }
    assert!(
        documented == generated,
        "{MANUAL_PAGE} differs from proto/types/src/status/finding_kind/table.rs. Change the texts in table.rs, \
         then run `QSFS_UPDATE_MANUAL=1 cargo test -p qsfs-types the_manual`"
    );
}

#[test]
fn each_name_leads_back_to_its_kind() {
    for &kind in FindingKind::ALL {
        let finding = Finding::new(kind, "subject", StatusVerdict::Warning, "text");
        assert_eq!(finding.kind(), Some(kind));
        assert!(finding.is(kind));
    }
}

#[test]
fn a_finding_of_a_newer_metad_has_no_kind() {
    let finding = Finding {
        name: "NOT_INVENTED_YET".into(),
        subject: "subject".into(),
        text: "text".into(),
        severity: StatusVerdict::Warning,
    };
    assert_eq!(finding.kind(), None);
    assert!(FindingKind::ALL.iter().all(|kind| !finding.is(*kind)));
}
