#![expect(clippy::unwrap_used, reason = "tests")]

use super::*;
use std::os::unix::fs::{chown, symlink};

const TEXT: &[u8] = b"port = 7400\n";

fn is_usable(bytes: &[u8]) -> bool {
    str::from_utf8(bytes).is_ok_and(|text| {
        let text = text.trim_start_matches('\u{feff}').trim_end();
        let port = text.strip_prefix("port = ");
        port.is_some_and(|port| port.parse::<u16>().is_ok())
    })
}

/// A file of an older version, which has been read once.
fn known_file() -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.toml");
    fs::write(&path, TEXT).unwrap();
    assert_eq!(read(&path, is_usable).unwrap(), TEXT);
    (dir, path)
}

/// Changes a file as its disk would, which leaves the time of modification.
fn rot(path: &Path, content: &[u8]) {
    let modified = path.metadata().unwrap().modified().unwrap();
    fs::write(path, content).unwrap();
    File::open(path).unwrap().set_modified(modified).unwrap();
}

fn has_note(path: &Path) -> bool {
    path.with_file_name("last-repair").exists()
}

#[test]
fn any_flipped_bit_and_any_lost_block_is_repaired_and_noted() {
    let (_dir, path) = known_file();
    let flips = (0..TEXT.len() * 8).map(|bit| {
        let mut flipped = TEXT.to_vec();
        flipped[bit / 8] ^= 1 << (bit % 8);
        flipped
    });
    let blocks = [&[0; 12][..], &[0xff; 12], b"another file", b""].map(<[u8]>::to_vec);
    assert!(!has_note(&path));
    for damaged in flips.chain(blocks) {
        rot(&path, &damaged);
        assert_eq!(read(&path, is_usable).unwrap(), TEXT, "{damaged:?}");
        assert_eq!(fs::read(&path).unwrap(), TEXT);
    }
    assert!(has_note(&path));
}

#[test]
fn damage_is_repaired_in_a_file_that_was_copied_without_its_time() {
    let (_dir, path) = known_file();
    for damaged in [b"pkrt = 7400\n", &[0; 12]] {
        fs::write(&path, damaged).unwrap();
        assert_eq!(read(&path, is_usable).unwrap(), TEXT);
    }
}

#[test]
fn an_edit_stays_and_is_protected_in_turn() {
    let (_dir, path) = known_file();
    // The first edit changes a single bit, within the same step of the clock.
    for edited in ["port = 7401\n", "\u{feff}port = 7401\r\n", "port = 1"] {
        fs::write(&path, edited).unwrap();
        assert_eq!(read(&path, is_usable).unwrap(), edited.as_bytes());
        assert!(!has_note(&path));
    }
    rot(&path, b"port = 3");
    assert_eq!(read(&path, is_usable).unwrap(), b"port = 1");
}

#[test]
fn a_mistake_in_an_edit_is_left_to_its_author() {
    let (_dir, path) = known_file();
    fs::write(&path, "port = 74OO\n").unwrap();
    assert_eq!(read(&path, is_usable).unwrap(), b"port = 74OO\n");
    assert!(!has_note(&path));
}

#[test]
fn a_deleted_file_stays_deleted_and_takes_its_copy_along() {
    let (dir, path) = known_file();
    assert!(path_of(&path).exists());
    fs::remove_file(&path).unwrap();
    let error = read(&path, is_usable).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::NotFound);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn a_damaged_copy_is_not_used_but_written_again() {
    let (_dir, path) = known_file();
    let mut raw = fs::read(path_of(&path)).unwrap();
    raw[34] ^= 1;
    rot(&path_of(&path), &raw);
    assert_eq!(read(&path, is_usable).unwrap(), TEXT);
    assert!(has_note(&path));
    rot(&path, &[0; 12]);
    assert_eq!(read(&path, is_usable).unwrap(), TEXT);
}

#[test]
fn the_copy_follows_the_owner_and_the_mode_of_its_file() {
    let (_dir, path) = known_file();
    for (mode, owner) in [(0o600, 0), (0o640, 4_321)] {
        fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
        // Only root may do this.
        drop(chown(&path, Some(owner), Some(owner)));
        read(&path, is_usable).unwrap();
        let [file, copy] = [path.clone(), path_of(&path)].map(|path| path.metadata().unwrap());
        assert_eq!((copy.uid(), copy.gid()), (file.uid(), file.gid()));
        assert_eq!(copy.mode() & 0o777, mode);
    }
}

#[test]
fn a_link_gets_no_copy_and_a_link_in_the_place_of_the_copy_is_not_followed() {
    let (dir, path) = known_file();
    let link = dir.path().join("link");
    symlink(&path, &link).unwrap();
    assert_eq!(read(&link, is_usable).unwrap(), TEXT);
    assert!(!path_of(&link).exists());

    let other = dir.path().join("other");
    fs::write(&other, "other").unwrap();
    remove(&path);
    symlink(&other, path_of(&path)).unwrap();
    assert_eq!(read(&path, is_usable).unwrap(), TEXT);
    assert_eq!(fs::read(&other).unwrap(), b"other");
}

#[test]
fn the_format_of_version_1_is_read() {
    let mut raw = b"QSFSSPR1\x05\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0text".to_vec();
    raw.extend(crc32fast::hash(&raw).to_le_bytes());
    let copy = SpareCopy::decode(&raw).unwrap();
    assert_eq!((copy.modified_ns, &copy.content[..]), (5, &b"text"[..]));
    assert_eq!(copy.encode(), raw);
}
