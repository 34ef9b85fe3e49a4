//! Read-ahead across the files of a tree.

use super::scenarios::fresh;
use super::*;
use std::sync::atomic::Ordering;

const FILE_BYTES: usize = 1_000;

/// Creates a tree of 600 files in 20 directories, and returns its root and its files in the order of `tar`.
fn tree(fs: &FileSystem, name: &[u8]) -> (Ino, Vec<Ino>) {
    let root = fs.mkdir(Ino::ROOT, name, 0o755, at(1)).unwrap().ino;
    let directories: Vec<Ino> = (b'a'..=b't')
        .map(|name| fs.mkdir(root, &[name], 0o755, at(1)).unwrap().ino)
        .collect();
    let mut files = vec![Vec::new(); directories.len()];
    // The files are written in another order than that in which they are read.
    for number in 0..600 {
        let index = number % directories.len();
        let name = number.to_string();
        let ino = fs
            .create(directories[index], name.as_bytes(), 0o644, at(2))
            .unwrap()
            .ino;
        fs.write(ino, 0, &[7; FILE_BYTES], false, at(2)).unwrap();
        files[index].push(ino);
    }
    (root, files.concat())
}

/// Opens a directory and begins to list it.
fn list(fs: &FileSystem, ino: Ino) -> u64 {
    let handle = fs.opendir(ino).unwrap();
    fs.readdir(ino, handle, 0, false, &mut |_| {
        std::ops::ControlFlow::Break(())
    })
    .unwrap();
    handle
}

fn read(fs: &FileSystem, ino: Ino, bytes: usize) {
    assert!(
        !fs.read(ino, 0, &mut vec![0; bytes])
            .unwrap()
            .missing
            .is_empty()
    );
}

fn files_read_ahead(store: &MemoryStore) -> u64 {
    store.prefetched.load(Ordering::Relaxed) / FILE_BYTES as u64
}

#[test]
fn two_readers_get_each_file_of_their_trees_once_and_no_other_files() {
    let (fs, store, _dir) = fresh(1 << 20);
    let trees = [b"1", b"2", b"3"].map(|name| tree(&fs, name));
    store.remote.store(true, Ordering::Relaxed);
    // A shell has listed the parent of the trees, and a program keeps it open.
    fs.releasedir(list(&fs, Ino::ROOT));
    fs.opendir(Ino::ROOT).unwrap();
    for (root, _) in &trees[..2] {
        list(&fs, *root);
    }
    for (index, (first, second)) in (0..).zip(trees[0].1.iter().zip(&trees[1].1)) {
        read(&fs, *first, FILE_BYTES);
        read(&fs, *second, FILE_BYTES);
        assert!(
            index < 10 || files_read_ahead(&store) >= 2 * u64::min(2 * index, 597),
            "at {index}"
        );
    }
    assert_eq!(files_read_ahead(&store), 2 * 597);
}

#[test]
fn readers_that_skip_most_bytes_get_nothing() {
    let (fs, store, _dir) = fresh(1 << 20);
    let (root, files) = tree(&fs, b"1");
    store.remote.store(true, Ordering::Relaxed);
    // The readers take the beginning of each file, every third file, and files at random.
    let in_order: fn(usize) -> usize = |index| index;
    let readers = [
        (in_order, 100),
        (|index| index * 3, FILE_BYTES),
        (|index| index.pow(3) % 599, FILE_BYTES),
    ];
    for (number, (file_at, bytes)) in readers.into_iter().enumerate() {
        list(&fs, root);
        for index in 0..200 {
            read(&fs, files[file_at(index)], bytes);
        }
        assert_eq!(files_read_ahead(&store), 0, "reader {number}");
    }
}

#[test]
fn a_large_file_is_read_ahead_further_only_for_a_reader_that_has_read_the_last_one() {
    const MIB: usize = 1 << 20;
    for (read_mib, ahead_mib) in [(1, 1), (9, 8)] {
        let (fs, store, _dir) = fresh(64 << 20);
        let root = fs.mkdir(Ino::ROOT, b"films", 0o755, at(1)).unwrap().ino;
        // The pictures after the first film prove that the tree is read in order.
        let picture = FILE_BYTES;
        let sizes = [9 * MIB, picture, picture, picture, picture, 9 * MIB];
        let files = Vec::from_iter((b'a'..).zip(sizes).map(|(name, size)| {
            let ino = fs.create(root, &[name], 0o644, at(2)).unwrap().ino;
            for (offset, part) in (0..).step_by(MIB).zip(vec![7; size].chunks(MIB)) {
                fs.write(ino, offset, part, false, at(2)).unwrap();
            }
            ino
        }));
        store.remote.store(true, Ordering::Relaxed);
        list(&fs, root);
        read(&fs, files[0], read_mib * MIB);
        for ino in &files[1..5] {
            read(&fs, *ino, picture);
        }
        assert_eq!(store.prefetched.load(Ordering::Relaxed) >> 20, ahead_mib);
    }
}
