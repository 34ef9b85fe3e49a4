//! Quotas of directories: what is counted equals what a walk finds, whatever was done before.

use super::*;
use crate::namespace::QuotaLimits;
use std::collections::BTreeSet;

#[derive(Debug, Clone)]
enum QuotaStep {
    Create(usize, usize),
    Mkdir(usize, usize),
    Write(usize, usize),
    Unlink(usize, usize),
    Rmdir(usize, usize),
    Rename((usize, usize), (usize, usize), RenameMode),
    Link(usize, (usize, usize)),
    Set(usize, u64),
    Remove(usize),
    Snapshot,
    Restore,
}

fn quota_steps() -> impl Strategy<Value = Vec<QuotaStep>> {
    let place = (0..8usize, 0..NAMES.len());
    let mode = prop_oneof![4 => Just(RenameMode::Replace), 1 => Just(RenameMode::Exchange)];
    let step = prop_oneof![
        4 => place.clone().prop_map(|(d, n)| QuotaStep::Create(d, n)),
        5 => place.clone().prop_map(|(d, n)| QuotaStep::Mkdir(d, n)),
        6 => (0..8usize, 0..9000usize).prop_map(|(f, size)| QuotaStep::Write(f, size)),
        2 => place.clone().prop_map(|(d, n)| QuotaStep::Unlink(d, n)),
        1 => place.clone().prop_map(|(d, n)| QuotaStep::Rmdir(d, n)),
        6 => (place.clone(), place.clone(), mode).prop_map(|(a, b, mode)| QuotaStep::Rename(a, b, mode)),
        2 => (0..8usize, place).prop_map(|(f, to)| QuotaStep::Link(f, to)),
        4 => (0..8usize, prop_oneof![Just(0), 0..20_000u64]).prop_map(|(d, limit)| QuotaStep::Set(d, limit)),
        2 => (0..8usize).prop_map(QuotaStep::Remove),
        1 => Just(QuotaStep::Snapshot),
        1 => Just(QuotaStep::Restore),
    ];
    prop::collection::vec(step, 1..60)
}

/// All directories and files that can be reached, directories first.
fn tree(fs: &FileSystem) -> (Vec<Ino>, Vec<Ino>) {
    let mut directories = vec![Ino::ROOT];
    let mut files = BTreeSet::new();
    let mut next = 0;
    while let Some(&directory) = directories.get(next) {
        next += 1;
        let listed = fs
            .namespace()
            .entries(directory, 0, false, &mut |entry, _| {
                if entry.kind == libc::S_IFDIR {
                    directories.push(entry.ino);
                } else {
                    files.insert(entry.ino);
                }
                ControlFlow::Continue(())
            });
        listed.unwrap();
    }
    (directories, files.into_iter().collect())
}

/// Carries out a step. Whether it is allowed is not what is tested here.
fn run(fs: &FileSystem, step: &QuotaStep, time: i64, linked: &mut BTreeSet<Ino>) {
    let (directories, files) = tree(fs);
    let directory = |index: usize| directories[index % directories.len()];
    let place = |(d, n): (usize, usize)| (directory(d), NAMES[n]);
    let caller = at(time);
    let file = |index: usize| files.get(index % files.len().max(1)).copied();
    let mode = |mode| NewMode { mode, umask: 0 };
    let limits = |bytes| Some(QuotaLimits { bytes, files: 0 });
    let outcome = match *step {
        QuotaStep::Create(d, n) => {
            let kind = mode(libc::S_IFREG | 0o600);
            fs.mknod(directory(d), NAMES[n], kind, 0, caller).map(drop)
        }
        QuotaStep::Mkdir(d, n) => fs
            .mkdir(directory(d), NAMES[n], mode(0o700), caller)
            .map(drop),
        QuotaStep::Write(f, size) => match file(f) {
            Some(ino) => {
                let usage = fs.namespace().quota(ino).unwrap();
                let written = fs.write(ino, 0, &vec![1; size], false, caller).map(drop);
                if let (Ok(()), Some(before)) = (&written, usage) {
                    let after = fs.namespace().quota(ino).unwrap().unwrap();
                    let limit = before.limits.bytes;
                    let allowed = limit == 0 || after.used_bytes <= limit.max(before.used_bytes);
                    assert!(allowed || after.removed, "{after:?}");
                }
                written
            }
            None => Ok(()),
        },
        QuotaStep::Unlink(d, n) => fs.unlink(directory(d), NAMES[n], caller),
        QuotaStep::Rmdir(d, n) => fs.rmdir(directory(d), NAMES[n], caller),
        QuotaStep::Rename(from, to, mode) => fs.rename(place(from), place(to), mode, caller),
        QuotaStep::Link(f, to) => match file(f) {
            Some(ino) => {
                linked.insert(ino);
                fs.link(ino, place(to).0, place(to).1, caller).map(drop)
            }
            None => Ok(()),
        },
        QuotaStep::Set(d, bytes) => fs.set_quota(directory(d), limits(bytes), caller.now),
        QuotaStep::Remove(d) => fs.set_quota(directory(d), None, caller.now),
        QuotaStep::Snapshot => fs
            .create_snapshot(time.to_string().as_bytes(), false, caller.now)
            .map(drop),
        QuotaStep::Restore => match fs.snapshots().unwrap().first() {
            Some(first) => {
                let before = time.to_string();
                fs.create_snapshot(before.as_bytes(), false, caller.now)
                    .unwrap();
                fs.restore_snapshot(&first.name, caller.now)
            }
            None => Ok(()),
        },
    };
    if let Err(error) = outcome {
        assert_ne!(errno(&error), Errno::EIO, "{step:?}: {error}");
    }
}

/// Compares the usage of every quota with the files below its directory.
fn check_usage(fs: &FileSystem, linked: &BTreeSet<Ino>) {
    let quotas = fs.namespace().quotas().unwrap();
    let owners: BTreeSet<Ino> = quotas.iter().map(|quota| quota.directory).collect();
    let mut found = BTreeMap::<Ino, (u64, u64)>::new();
    let mut seen = BTreeSet::new();
    let mut open = vec![(Ino::ROOT, None)];
    while let Some((directory, above)) = open.pop() {
        let quota = if owners.contains(&directory) {
            Some(directory)
        } else {
            above
        };
        let listed = fs
            .namespace()
            .entries(directory, 0, true, &mut |entry, file| {
                let file = file.unwrap();
                if entry.kind == libc::S_IFDIR {
                    open.push((entry.ino, quota));
                }
                // A file that had names below several directories counts towards one of their quotas.
                let counted = fs
                    .namespace()
                    .quota(entry.ino)
                    .unwrap()
                    .map(|quota| quota.directory);
                let counted = counted.filter(|owner| *owner != entry.ino);
                if !linked.contains(&entry.ino) && !owners.contains(&entry.ino) {
                    assert_eq!(counted, quota, "{entry:?}");
                }
                if let (Some(owner), true) = (counted, seen.insert(entry.ino)) {
                    let sum = found.entry(owner).or_default();
                    *sum = (sum.0 + file.allocated, sum.1 + 1);
                }
                ControlFlow::Continue(())
            });
        listed.unwrap();
    }
    for quota in quotas {
        let expected = found.remove(&quota.directory).unwrap_or_default();
        assert_eq!((quota.used_bytes, quota.used_files), expected, "{quota:?}");
        assert!(!quota.counting && !quota.removed, "{quota:?}");
    }
    assert!(found.is_empty(), "{found:?}");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 192, ..ProptestConfig::default() })]

    #[test]
    fn usage_is_exact_after_moves_and_crashes(steps in quota_steps(), cut in 0..1000usize) {
        let dir = scratch();
        let store = Arc::new(MemoryStore::new(8000));
        let fs = filesystem(Namespace::open(&dir.path().join("live")).unwrap(), &store, false);
        let mut linked = BTreeSet::new();
        for (step, time) in steps.iter().zip(10..) {
            run(&fs, step, time, &mut linked);
            check_usage(&fs, &linked);
        }
        let journal = store.journal();
        let cut = cut % (journal.len() + 1);
        let restarted = filesystem(replayed(&dir.path().join("cut"), &journal[..cut]), &store, false);
        restarted.finish_quotas(at(9_999).now, &|| false).unwrap();
        check_usage(&restarted, &linked);
    }
}

/// A filesystem with these directories. Those whose names begin with `q` have a quota.
fn with_directories(dir: &Path, paths: &[&str]) -> FileSystem {
    let store = Arc::new(MemoryStore::new(8000));
    let fs = filesystem(Namespace::open(dir).unwrap(), &store, false);
    for path in paths {
        make_directory(&fs, path);
    }
    fs
}

fn place_of<'a>(fs: &FileSystem, path: &'a str) -> (Ino, &'a [u8]) {
    let (parent, name) = path.rsplit_once('/').unwrap_or(("", path));
    let parent = fs.namespace().lookup_path(Path::new(parent)).unwrap();
    (parent.unwrap().ino, name.as_bytes())
}

fn make_directory(fs: &FileSystem, path: &str) {
    let (parent, name) = place_of(fs, path);
    let made = fs.mkdir(parent, name, 0o700, at(1)).unwrap();
    if name.starts_with(b"q") {
        let limits = QuotaLimits { bytes: 9, files: 0 };
        fs.set_quota(made.ino, Some(limits), at(1).now).unwrap();
    }
}

fn rename(fs: &FileSystem, from: &str, to: &str, mode: RenameMode) -> Result<(), Errno> {
    let renamed = fs.rename(place_of(fs, from), place_of(fs, to), mode, at(2));
    renamed.map_err(|error| errno(&error))
}

/// `mv` renamed the files one by one after the directory had got EXDEV. When the quota was full, it failed and left
/// them in its partial copy.
#[test]
fn entries_of_a_refused_directory_cannot_be_renamed_into_its_copy() {
    for (from, to) in [("plain", "q1"), ("q1", "plain"), ("q1", "q2")] {
        let dir = scratch();
        let fs = with_directories(dir.path(), &["plain", "q1", "q2"]);
        for path in ["tree", "tree/sub", "tree/sub/empty"] {
            make_directory(&fs, &format!("{from}/{path}"));
        }
        let file = format!("{from}/tree/sub/file");
        let (parent, name) = place_of(&fs, &file);
        fs.mknod(parent, name, libc::S_IFREG, 0, at(1)).unwrap();
        for path in ["tree", "tree/sub", "tree/sub/file", "tree/sub/empty"] {
            let from = format!("{from}/{path}");
            let to = format!("{to}/{path}");
            assert_eq!(
                rename(&fs, &from, &to, RenameMode::NoReplace),
                Err(Errno::EXDEV),
                "{from}"
            );
            make_directory(&fs, &to);
        }
        assert_eq!(
            rename(&fs, &file, &format!("{to}/file"), RenameMode::Replace),
            Ok(())
        );
    }
}

/// The quota was gone with the replaced directory, or with the source that `mv` removed after it had copied it.
#[test]
fn no_rename_drops_a_quota() {
    use RenameMode::{Exchange, Replace};
    let dir = scratch();
    let paths = ["q1", "q2", "q2/inner", "above", "above/q3", "new"];
    let fs = with_directories(dir.path(), &paths);
    for (from, to, mode) in [
        ("new", "q1", Replace),
        ("q2/inner", "q1", Replace),
        ("q1", "q2/q1", Replace),
        ("above", "q2/inner/above", Replace),
        ("q2/inner", "above", Exchange),
    ] {
        assert_eq!(
            rename(&fs, from, to, mode),
            Err(Errno::EPERM),
            "{from} to {to}"
        );
    }
    assert_eq!(rename(&fs, "q1", "new", Replace), Ok(()));
    assert_eq!(rename(&fs, "above", "other", Replace), Ok(()));
    assert_eq!(fs.namespace().quotas().unwrap().len(), 3);
}
