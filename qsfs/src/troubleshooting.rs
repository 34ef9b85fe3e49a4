//! Points from an error to its part of the manual.

use qsfs_admin::internal::IDENTITY_DIR;
use qsfs_proto::ErrorKind;
use qsfs_proto::context::ContextError;
use std::path::Path;

/// Where the package installs the page.
const PAGE: &str = "/usr/share/doc/qsfs/docs/guide/troubleshooting.md";

const NO_CLUSTER_FILE: &str = "There is no cluster file";
const JOIN_REFUSED: &str = "A join is refused";

/// The other headings of the page, with the errors that they help with.
const SECTIONS: [(&str, &[ErrorKind]); 6] = [
    ("The cluster does not answer", &[ErrorKind::NoQuorum]),
    (
        "The mount does not start",
        &[ErrorKind::Held, ErrorKind::WrongKey],
    ),
    ("A file cannot be read", &[ErrorKind::DataUnavailable]),
    ("Permission denied", &[ErrorKind::AccessDenied]),
    ("Read-only file system", &[ErrorKind::ReadOnly]),
    (
        "No space left on device",
        &[ErrorKind::NoSpace, ErrorKind::OverQuota],
    ),
];

fn lacks_cluster_file(error: &anyhow::Error) -> bool {
    error
        .chain()
        .any(|cause| matches!(cause.downcast_ref(), Some(ContextError::NotFound(_))))
}

/// Returns the error with the command that writes the cluster file, if that file is missing and `data` has a metadata
/// node. The general advice of that error would lead away from the cluster of this machine.
pub(crate) fn lost_admin_file(error: &anyhow::Error, data: &Path) -> Option<String> {
    (lacks_cluster_file(error) && data.join(IDENTITY_DIR).exists()).then(|| {
        format!(
            "no cluster file, but this machine has a metadata node; `qsfs certificate renew --authority {}` writes \
             the admin's file again, and --cluster FILE names another one",
            data.display()
        )
    })
}

/// Returns the sentence that follows this error.
pub(crate) fn pointer(error: &anyhow::Error, is_join: bool) -> Option<String> {
    let kind = qsfs_admin::kind_of(error);
    let heading = match lacks_cluster_file(error) {
        true => NO_CLUSTER_FILE,
        false if is_join => JOIN_REFUSED,
        false => SECTIONS.iter().find(|(_, kinds)| kinds.contains(&kind))?.0,
    };
    Some(format!("for help, see \"{heading}\" in {PAGE}"))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn a_metadata_node_without_a_cluster_file_names_the_command_that_writes_one() {
        let data = tempfile::tempdir().unwrap();
        let missing = anyhow::Error::new(ContextError::NotFound(Vec::new())).context("connecting");
        assert_eq!(lost_admin_file(&missing, data.path()), None);
        std::fs::create_dir(data.path().join(IDENTITY_DIR)).unwrap();
        let command = format!("certificate renew --authority {}", data.path().display());
        assert!(
            lost_admin_file(&missing, data.path())
                .unwrap()
                .contains(&command)
        );
        assert_eq!(
            lost_admin_file(&anyhow::anyhow!("other"), data.path()),
            None
        );
    }

    #[test]
    fn every_section_is_in_the_manual() {
        let page = include_str!("../../docs/guide/troubleshooting.md");
        let headings = SECTIONS.map(|(heading, _)| heading);
        for heading in headings.into_iter().chain([NO_CLUSTER_FILE, JOIN_REFUSED]) {
            assert!(page.contains(&format!("\n## {heading}\n")), "{heading}");
        }
    }
}
