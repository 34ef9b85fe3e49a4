#![expect(clippy::unwrap_used, reason = "tests")]

use super::*;
use crate::mount::write_behind::frames::QueueWriter;
use qsfs_fs::internal::{ACCESS_ACL, DEFAULT_ACL, local_xattrs};
use qsfs_fs::namespace::{MountId, RenameMode, XattrMode};
use qsfs_fs::store_api::Store;
use std::os::unix::fs::MetadataExt;

const ROOT: Ino = Ino(2);
const TIME: Time = Time {
    seconds: 1_000_000,
    nanos: 5,
};

struct Tree {
    scratch: tempfile::TempDir,
    queue: Queue,
}

fn creation(parent: Ino, name: &str, ino: Ino, mode: u32) -> Action {
    Action::Create {
        parent,
        name: name.into(),
        ino,
        mode,
        uid: 0,
        gid: 0,
        rdev: 0,
        target: Vec::new(),
    }
}

impl Tree {
    fn new() -> Self {
        let scratch = tempfile::tempdir().unwrap();
        let writer = QueueWriter {
            mount: MountId(7),
            first_call: 0,
        };
        let queue = Queue::create(&scratch.path().join("queue"), writer, 0, 0).unwrap();
        let root = creation(Ino::ROOT, "tree", ROOT, libc::S_IFDIR | 0o750);
        queue
            .note_root(ROOT, &Operation::new(1, TIME, root))
            .unwrap();
        queue.enter(ROOT);
        Self { scratch, queue }
    }

    fn append(&self, action: Action) {
        let record = Operation::new(1, TIME, action).encode();
        self.queue.append_journal(&record).unwrap();
    }

    fn write(&self, ino: Ino, offset: u64, data: &[u8]) {
        self.append(Action::Write {
            ino,
            offset,
            extents: self.queue.append_data(data).unwrap(),
            clear_privileges: false,
        });
    }

    fn create(&self, name: &str, number: u64, data: &[u8]) -> Ino {
        self.append(creation(ROOT, name, Ino(number), libc::S_IFREG | 0o640));
        self.write(Ino(number), 0, data);
        Ino(number)
    }

    /// Begins to export what follows the position `sent`.
    fn export(&self, sent: u64) -> TreeExport {
        let history = histories(&self.queue, &[ROOT].into()).unwrap().pop_first();
        let dir = self.scratch.path().join("out");
        TreeExport::begin(history.unwrap(), sent, None, dir).unwrap()
    }

    /// Finishes an export, and returns its files with their contents.
    fn files(&self, export: TreeExport) -> Vec<String> {
        export.finish(&self.queue, b"").unwrap();
        let mut directories = vec![PathBuf::new()];
        let mut files = Vec::new();
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(self.scratch.path().join("out").join(&directory)).unwrap() {
                let (entry, mut path) = (entry.unwrap(), directory.clone());
                path.push(entry.file_name());
                match fs::read(entry.path()) {
                    Ok(bytes) => files.push(format!("{}={}", path.display(), bytes.escape_ascii())),
                    Err(_) => directories.push(path),
                }
            }
        }
        files.sort();
        files
    }
}

/// The part that had been sent was a hole, a renamed file was left out, and all files had the mode of new ones.
#[test]
fn a_changed_file_has_all_its_bytes_and_its_mode_and_time() {
    let tree = Tree::new();
    tree.create("untouched", 3, b"sent");
    tree.create("state.new", 4, b"state");
    let log = tree.create("log", 5, b"one ");
    let sent = tree.queue.end();
    tree.write(log, 4, b"two");
    tree.append(Action::Rename {
        parent: ROOT,
        name: "state.new".into(),
        new_parent: ROOT,
        new_name: "state".into(),
        mode: RenameMode::Replace,
        reap: false,
    });
    tree.create("temporary", 6, b"removed");
    tree.append(Action::Unlink {
        parent: ROOT,
        name: "temporary".into(),
        reap: false,
    });
    let export = tree.export(sent);
    assert_eq!(export.missing_bases(), []);
    assert_eq!(tree.files(export), ["tree/log=one two", "tree/state=state"]);
    for (path, mode) in [("tree", 0o750), ("tree/log", 0o640)] {
        let found = fs::metadata(tree.scratch.path().join("out").join(path)).unwrap();
        assert_eq!((found.mode() & 0o7777, found.mtime()), (mode, TIME.seconds));
    }
    // A private directory above the tree had kept others out, and its export was open to them.
    let top = fs::metadata(tree.scratch.path().join("out")).unwrap();
    assert_eq!(top.mode() & 0o777, 0o700);
}

/// The ACL was dropped, so its mask in the mode opened the file to its whole group.
#[test]
fn a_file_keeps_its_acl_and_its_attributes() {
    // The owner and the user 4242 may read and write, and the group may not. The mask allows reading.
    let entries = [
        (1_u16, 6_u16, u32::MAX),
        (2, 6, 4_242),
        (4, 0, u32::MAX),
        (16, 4, u32::MAX),
        (32, 0, u32::MAX),
    ];
    let mut acl = 2_u32.to_le_bytes().to_vec();
    for (tag, rights, id) in entries {
        acl.extend(
            [
                &tag.to_le_bytes()[..],
                &rights.to_le_bytes(),
                &id.to_le_bytes(),
            ]
            .concat(),
        );
    }
    let set = |ino, name: &[u8], value: &[u8]| Action::SetXattr {
        ino,
        name: name.into(),
        value: value.into(),
        mode: XattrMode::Any,
    };
    let tree = Tree::new();
    let mut root = Operation::new(
        1,
        TIME,
        creation(Ino::ROOT, "tree", ROOT, libc::S_IFDIR | 0o740),
    );
    root.also.push(set(ROOT, DEFAULT_ACL, &acl));
    tree.queue.note_root(ROOT, &root).unwrap();
    let ino = tree.create("file", 3, b"text");
    for (name, value) in [
        (ACCESS_ACL, &acl[..]),
        (b"user.kept", b"1"),
        (b"user.gone", b"2"),
    ] {
        tree.append(set(ino, name, value));
    }
    tree.append(Action::RemoveXattr {
        ino,
        name: "user.gone".into(),
    });
    assert_eq!(tree.files(tree.export(0)), ["tree/file=text"]);
    let xattrs = |path: &str| {
        let mut found = local_xattrs(&tree.scratch.path().join("out").join(path)).unwrap();
        found.retain(|(name, _)| !name.starts_with(b"security."));
        found.sort();
        found
    };
    assert_eq!(
        xattrs("tree/file"),
        [
            (ACCESS_ACL.into(), acl.clone()),
            ("user.kept".into(), "1".into())
        ]
    );
    assert_eq!(xattrs("tree"), [(DEFAULT_ACL.into(), acl)]);
}

#[test]
fn a_file_whose_beginning_has_left_the_queue_is_completed_or_marked() {
    let tree = Tree::new();
    let [fetched, gone] = [3, 4].map(Ino);
    for ino in [fetched, gone] {
        tree.write(ino, 2, b"cd");
    }
    tree.create("copy", 5, b"x");
    tree.append(Action::Share {
        from: fetched,
        from_offset: 1,
        to: Ino(5),
        to_offset: 1,
        bytes: 2,
        clear_privileges: false,
    });
    let mut export = tree.export(0);
    assert_eq!(export.missing_bases(), [fetched, gone]);
    export
        .open(fetched)
        .unwrap()
        .write_all_at(b"ab", 0)
        .unwrap();
    export.note_base(fetched);
    let expected = [
        "inode-3=abcd",
        r"inode-4.qsfs-incomplete=\x00\x00cd",
        "tree/copy=xbc",
    ];
    assert_eq!(tree.files(export), expected);
}

#[test]
fn damage_marks_the_file_that_it_has_hit_and_no_name_leads_outside() {
    let tree = Tree::new();
    tree.create("hit", 3, b"damaged bytes");
    tree.create("later", 4, b"whole");
    tree.create("../../outside", 5, b"forged");
    let segment = tree.scratch.path().join("queue/0000000000000001.queue");
    let mut bytes = fs::read(&segment).unwrap();
    let at = bytes
        .windows(7)
        .position(|part| part == b"damaged")
        .unwrap();
    bytes[at] ^= 1;
    fs::write(segment, bytes).unwrap();
    let hit = format!("tree/hit.qsfs-incomplete={}", r"\x00".repeat(13));
    let expected = ["inode-5=forged", &hit, "tree/later=whole"];
    assert_eq!(tree.files(tree.export(0)), expected);
}
