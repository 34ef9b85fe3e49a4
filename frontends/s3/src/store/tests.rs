#![expect(clippy::unwrap_used, reason = "tests")]

use super::ObjectStore;
use super::contents::NewContents;
use crate::conditions::Conditions;
use crate::metadata::{ObjectMetadata, TextMap};
use bytes::Bytes;
use futures::TryStreamExt;
use qsfs_fs::filesystem::testing::{MemoryStore, at, replayed, scratch};
use qsfs_fs::filesystem::{FileSystem, FileSystemOptions};
use qsfs_fs::namespace::Ino;
use qsfs_volume::internal::UnsharedCalls;
use std::sync::Arc;

#[tokio::test(flavor = "multi_thread")]
async fn an_object_that_is_being_read_outlives_its_removal() {
    let dir = scratch();
    let namespace = Arc::new(replayed(dir.path(), &[]));
    let memory = Arc::new(MemoryStore::new(1 << 30));
    let filesystem =
        FileSystem::new(namespace, memory, FileSystemOptions::default(), at(0)).unwrap();
    let bucket = filesystem
        .mkdir(Ino::ROOT, b"bucket", 0o755, at(1))
        .unwrap();
    let store = ObjectStore::new(UnsharedCalls::new(Arc::new(filesystem)));
    let (data, always) = (vec![7; 3 << 19], Conditions::default());
    let size = data.len() as u64;

    let place = store.place("bucket", "a/b").await.unwrap();
    let file = store.create_unnamed(&place).await.unwrap();
    file.write(0, &data).await.unwrap();
    let (contents, tags) = (NewContents::Unnamed(file), TextMap::new());
    let mut metadata = ObjectMetadata {
        size,
        ..ObjectMetadata::default()
    };
    store
        .put(&place, &contents, &mut metadata, &tags, &always)
        .await
        .unwrap();
    let object = store.object("bucket", "a/b").await.unwrap();
    assert_eq!(object.metadata, metadata);
    assert_eq!(object.file.uid, bucket.uid);

    let download = store.open(object.file).await.unwrap().read(0..size);
    store.remove(bucket, "a/b", &always).await.unwrap();
    assert!(store.find(&place).await.unwrap().is_none());
    let parts: Vec<Bytes> = download.try_collect().await.unwrap();
    assert!(parts.concat() == data);
}
