//! Trees that shared mounts own, and their reserved inode numbers.

use super::scenarios::fresh;
use super::*;
use crate::namespace::{Action, Change, MemberRecord, MemberRole, MountId};

const OWNER: MountId = MountId(7);

fn set_role(fs: &FileSystem, role: MemberRole) {
    let record = MemberRecord { joined_at: 1, role };
    fs.set_member(OWNER, Some(record), at(2).now).unwrap();
}

fn owned_directory(fs: &FileSystem) -> Ino {
    set_role(fs, MemberRole::Follows);
    fs.for_owner(OWNER, || fs.mkdir(Ino::ROOT, b"tree", 0o755, at(2)))
        .unwrap()
        .ino
}

/// Creates an inode from the queue of the owner. `number` is its position, and its number behind the root.
fn queue(
    fs: &FileSystem,
    (root, number): (Ino, u64),
    parent: Ino,
    name: &str,
    mode: u32,
) -> Result<Ino, FsError> {
    let ino = Ino(root.0 + number);
    let create = Action::Create {
        parent,
        name: name.into(),
        ino,
        mode,
        uid: 0,
        gid: 0,
        rdev: 0,
        target: Vec::new(),
    };
    fs.execute_queued((OWNER, number), at(3).now, || {
        let extents = fs.store().append_data(b"bytes")?;
        let write = Action::Write {
            ino,
            offset: 0,
            extents,
            clear_privileges: false,
        };
        Ok([create]
            .into_iter()
            .chain((mode == libc::S_IFREG).then_some(write))
            .collect())
    })
    .map(|()| ino)
}

#[test]
fn only_a_living_owner_keeps_others_out() {
    let (fs, _store, _dir) = fresh(1000);
    let root = owned_directory(&fs);
    let file = queue(&fs, (root, 1), root, "file", libc::S_IFREG).unwrap();
    assert!(queue(&fs, (root, 1), root, "again", libc::S_IFREG).is_err());
    let refused = [
        fs.mkdir(root, b"other", 0o755, at(4)).map(drop),
        fs.link(file, Ino::ROOT, b"link", at(4)).map(drop),
        fs.write(file, 0, b"x", false, at(4)).map(drop),
        fs.rename(
            (Ino::ROOT, b"tree"),
            (Ino::ROOT, b"moved"),
            RenameMode::Replace,
            at(4),
        ),
    ];
    assert!(
        refused
            .iter()
            .all(|outcome| matches!(outcome, Err(FsError::Owned(tree)) if *tree == root))
    );
    set_role(&fs, MemberRole::Expired);
    fs.mkdir(Ino::ROOT, b"beside", 0o755, at(4)).unwrap();
    assert!(fs.namespace().owners().of(file).is_some());
    fs.unlink(root, b"file", at(5)).unwrap();
    assert_eq!(fs.namespace().owners().of(root), None);
    assert!(queue(&fs, (root, 2), root, "late", libc::S_IFREG).is_err());
}

/// Snapshots take an inode number below the next one for a file that may have existed.
#[test]
fn a_snapshot_in_the_middle_of_a_reservation_has_only_what_had_arrived() {
    let (fs, store, _dir) = fresh(1000);
    let root = owned_directory(&fs);
    queue(&fs, (root, 1), root, "early", libc::S_IFREG).unwrap();
    let (before, snapshot) = (
        dump(&fs),
        fs.create_snapshot(b"middle", false, at(3).now)
            .unwrap()
            .number,
    );
    let directory = queue(&fs, (root, 2), root, "directory", libc::S_IFDIR).unwrap();
    let late = queue(&fs, (root, 3), directory, "late", libc::S_IFREG).unwrap();
    let added = ["tree/directory", "tree/directory/late"].map(|path| Change::Added(path.into()));
    assert_eq!(
        fs.namespace().changes(snapshot, None).unwrap().unwrap(),
        added
    );
    assert!(fs.getattr(late.in_snapshot(snapshot)).is_err());
    assert_eq!(fs.namespace().snapshot_sizes().unwrap()[&snapshot].bytes, 5);
    let (after, copy) = (dump(&fs), scratch());
    assert_eq!(
        replayed(copy.path(), &store.journal())
            .owners()
            .of(late)
            .map(|tree| tree.root),
        Some(root)
    );

    fs.create_snapshot(b"end", false, at(4).now).unwrap();
    set_role(&fs, MemberRole::Expired);
    for (name, expected) in [(&b"middle"[..], before), (b"end", after)] {
        fs.create_snapshot(&[b"before-", name].concat(), false, at(5).now)
            .unwrap();
        fs.restore_snapshot(name, at(5).now).unwrap();
        assert_eq!(dump(&fs), expected);
        assert_eq!(fs.namespace().contradictions().unwrap(), [].into());
    }
    assert_eq!(fs.namespace().owners().of(root), None);
}
