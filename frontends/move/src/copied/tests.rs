//! Lets something happen between the steps of one file. A local directory takes the place of the volume.

#![expect(clippy::unwrap_used, reason = "tests")]

use super::*;
use crate::usage::LeaseRule;
use qsfs_jepsen_tests::dev_cluster::shell;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt as _;
use tempfile::TempDir;

/// A shell that another thread starts has all files of this process open for a moment, which a lease would notice.
static ONE_TEST: parking_lot::Mutex<()> = parking_lot::Mutex::new(());

/// The file `old/file`, which is to become `new/file`.
struct OneMove {
    dir: TempDir,
    name: MovedName,
    destination: Destination,
    users: FileUsers,
    _alone: parking_lot::MutexGuard<'static, ()>,
}

impl OneMove {
    fn new() -> Self {
        let _alone = ONE_TEST.lock();
        let dir = tempfile::tempdir().unwrap();
        let base = dir.path();
        shell(
            base,
            "mkdir old new; echo draft > old/file; touch -d 2001-02-03 old/file",
        );
        Self {
            name: MovedName {
                from: base.join("old/file"),
                to: base.join("new/file"),
            },
            destination: Destination::new(base, base.join("new"), base, false).unwrap(),
            users: FileUsers::new(base, LeaseRule::Required).unwrap(),
            dir,
            _alone,
        }
    }

    fn shell(&self, line: &str) -> String {
        shell(self.dir.path(), line)
    }

    fn original(&self) -> Metadata {
        self.name.from.metadata().unwrap()
    }

    fn create(&self) -> Copied {
        Copied::create(
            std::slice::from_ref(&self.name),
            self.original(),
            &self.destination,
        )
        .unwrap()
    }

    fn remove(&self, file: &Copied) -> Result<(), Kept> {
        file.remove_original(&self.users, &self.destination)
    }

    /// Lists each line of each file, with its path.
    fn files(&self) -> String {
        self.shell("grep -r . | LC_ALL=C sort | xargs")
            .trim()
            .to_owned()
    }
}

/// A file that somebody had saved in the volume was taken for a bad copy, and was deleted.
#[test]
fn nothing_that_happens_during_a_batch_costs_a_file() {
    for (event, files) in [
        ("", "new/file:draft"),
        ("echo saved > new/file", "new/file:saved old/file:draft"),
        (
            "echo saved > x; touch -r new/file x; mv x new/file",
            "new/file:saved old/file:draft",
        ),
        (
            "echo saved > new/file; echo other > old/file",
            "new/file:saved old/file:other",
        ),
        ("echo saved > old/file", "old/file:saved"),
        (
            "echo saved > x; mv x old/file",
            "new/file:draft old/file:saved",
        ),
        ("rm new/file", "old/file:draft"),
        ("rm old/file", "new/file:draft"),
        ("ln -sf ../new/file old/file", "new/file:draft"),
        ("rm -r old; ln -s new old", "new/file:draft"),
        ("rm -r new; ln -s old new", "old/file:draft"),
    ] {
        let one = OneMove::new();
        let file = one.create();
        one.shell(event);
        assert_eq!(one.remove(&file).is_ok(), event.is_empty(), "{event}");
        assert_eq!(one.files(), files, "{event}");
    }
}

/// Through a view of the volume, a file was compared with itself and then removed.
#[test]
fn a_file_is_never_its_own_copy() {
    let one = OneMove::new();
    one.shell("rmdir new; ln -s old new");
    let file = Copied {
        names: vec![one.name.clone()],
        original: one.original(),
        copy: one.original(),
        is_own: true,
    };
    assert!(matches!(one.remove(&file), Err(Kept::ShowsVolume)));
    assert_eq!(one.files(), "old/file:draft");
}

#[test]
fn an_outdated_copy_stays_while_a_program_has_it_open() {
    let one = OneMove::new();
    let file = one.create();
    let _editor = File::options().append(true).open(&one.name.to).unwrap();
    one.shell("echo saved > old/file");
    assert!(matches!(one.remove(&file), Err(Kept::Changed)));
    assert_eq!(one.files(), "new/file:draft old/file:saved");
}

#[test]
fn a_writer_that_comes_after_the_comparison_is_noticed() {
    let one = OneMove::new();
    let file = one.create();
    let lease = file.verify(&one.users).unwrap();
    let writer = File::options()
        .append(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(&one.name.from);
    assert_eq!(writer.unwrap_err().kind(), ErrorKind::WouldBlock);
    assert!(matches!(lease.check(), Err(Kept::Changed)));
}

#[test]
fn a_file_that_is_saved_at_the_moment_of_the_removal_stays() {
    let one = OneMove::new();
    let compared = one.original();
    one.shell("echo before > x; mv x old/file");
    assert!(aside::remove(&one.name.from, &compared, || Ok(())).is_err());
    assert_eq!(one.files(), "old/file:before");

    let save = || Ok(fs::write(&one.name.from, "during")?);
    aside::remove(&one.name.from, &one.original(), save).unwrap();
    assert_eq!(one.files(), "old/file:during");
}
