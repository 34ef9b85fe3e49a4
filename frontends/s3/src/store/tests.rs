#![expect(clippy::unwrap_used, reason = "tests")]

use super::ObjectStore;
use super::contents::NewContents;
use super::uploads::UploadRecord;
use crate::conditions::Conditions;
use crate::lifecycle::{DAY_SECONDS, Lifecycle};
use crate::listing::ListQuery;
use crate::metadata::{ObjectMetadata, ObjectSettings, TextMap, xattr};
use bytes::Bytes;
use futures::TryStreamExt;
use qsfs_fs::filesystem::testing::{MemoryStore, at, replayed, scratch};
use qsfs_fs::filesystem::{
    AttributeChange, ExpectedFile, FileSystem, FileSystemOptions, PathContents, PutPath, TimeChange,
};
use qsfs_fs::internal::{OBJECT_XATTR, UMASK_XATTR};
use qsfs_fs::namespace::RenameMode;
use qsfs_fs::namespace::{Attributes, Ino, Time};
use qsfs_proto::api::{MetadError, Secret};
use qsfs_proto::internal::{BreakKind, VolumeBreak, VolumeBreaks};
use qsfs_shared::internal::AccessRules;
use qsfs_volume::internal::{Grant, UnsharedCalls};
use qsfs_zstor::id::Epoch;
use s3s::dto::BucketLifecycleConfiguration;
use s3s::xml::{Deserialize, Deserializer};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Stands for metad. It has no access rules, and knows only the epoch of the last takeover, or 0.
#[derive(Default)]
struct LastTakeover(AtomicU64);

#[async_trait::async_trait]
impl AccessRules for LastTakeover {
    async fn get(&self, subjects: &[String]) -> Result<Vec<Secret>, MetadError> {
        Ok(vec![Secret(String::new()); subjects.len()])
    }

    async fn set(&self, _: &str, _: Secret) -> Result<bool, MetadError> {
        Ok(false)
    }

    async fn breaks(&self) -> Result<VolumeBreaks, MetadError> {
        let epoch = self.newest_epoch();
        let last = VolumeBreak::new(epoch, BreakKind::Takeover, Default::default());
        Ok(VolumeBreaks {
            breaks: Vec::from_iter((epoch > Epoch(0)).then_some(last)),
            retired_keys: 0,
        })
    }

    fn newest_epoch(&self) -> Epoch {
        Epoch(self.0.load(Ordering::Relaxed))
    }
}

struct Bucket {
    store: ObjectStore<UnsharedCalls>,
    filesystem: Arc<FileSystem>,
    root: Attributes,
    takeover: Arc<LastTakeover>,
    _dir: Box<dyn Send>,
}

fn metadata_of(data: &[u8]) -> ObjectMetadata {
    ObjectMetadata {
        size: data.len() as u64,
        etag: "0".repeat(32),
        ..ObjectMetadata::default()
    }
}

impl Bucket {
    fn new() -> Self {
        let dir = scratch();
        let namespace = Arc::new(replayed(dir.path(), &[]));
        let memory = Arc::new(MemoryStore::new(1 << 30));
        let filesystem = FileSystem::new(namespace, memory, FileSystemOptions::default(), at(0));
        let filesystem = Arc::new(filesystem.unwrap());
        let takeover = Arc::new(LastTakeover::default());
        let rules: Arc<dyn AccessRules> = takeover.clone();
        Self {
            root: filesystem
                .mkdir(Ino::ROOT, b"bucket", 0o755, at(1))
                .unwrap(),
            store: ObjectStore::new(
                UnsharedCalls::new(Arc::clone(&filesystem)),
                Arc::new(move || Some((Arc::clone(&rules), 0))),
            ),
            takeover,
            filesystem,
            _dir: Box::new(dir),
        }
    }

    async fn put(&self, key: &str, data: &[u8], tags: &[(&str, &str)]) -> Attributes {
        let place = self.store.place("bucket", key).await.unwrap();
        let file = self.store.create_unnamed(&place).await.unwrap();
        file.write(0, data).await.unwrap();
        let settings = ObjectSettings {
            tags: tags
                .iter()
                .map(|&(key, value)| (key.into(), value.into()))
                .collect(),
            is_public: false,
        };
        let (contents, mut metadata) = (NewContents::Unnamed(file), metadata_of(data));
        let always = Conditions::default();
        self.store
            .put(
                &place,
                &contents,
                &mut metadata,
                (&settings.tags, None),
                &always,
            )
            .await
            .unwrap();
        let (_, object) = self.store.object("bucket", key).await.unwrap();
        assert_eq!(object.metadata, metadata);
        object.file
    }

    async fn remove(&self, key: &str) {
        self.store
            .remove(self.root, key, &Conditions::default())
            .await
            .unwrap();
    }

    async fn keys(&self) -> Vec<String> {
        let listed = self
            .store
            .list(self.root.ino, ListQuery::default(), 100)
            .await;
        listed.unwrap().into_iter().map(|(key, _)| key).collect()
    }

    async fn set_rules(&self, rules: &[&str]) -> Lifecycle {
        let rules = String::from_iter(
            rules
                .iter()
                .map(|rule| format!("<Rule><Status>Enabled</Status>{rule}</Rule>")),
        );
        let xml = format!("<LifecycleConfiguration>{rules}</LifecycleConfiguration>");
        let sent =
            BucketLifecycleConfiguration::deserialize(&mut Deserializer::new(xml.as_bytes()));
        let rules = Lifecycle::new(sent.unwrap().rules).unwrap();
        self.store
            .set_grant(&self.root, Grant::Lifecycle, &rules)
            .await
            .unwrap();
        rules
    }

    fn set_mtime(&self, file: Ino, mtime: Time) {
        let change = AttributeChange {
            mtime: Some(TimeChange::At(mtime)),
            ..AttributeChange::default()
        };
        self.filesystem
            .setattr(file, change, qsfs_fs::filesystem::Caller::current())
            .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_object_that_is_being_read_outlives_its_removal() {
    let bucket = Bucket::new();
    let data = vec![7; 3 << 19];
    let file = bucket.put("a/b", &data, &[]).await;
    assert_eq!(file.uid, bucket.root.uid);
    let download = bucket.store.open(file).await.unwrap().read(0..file.size);
    bucket.remove("a/b").await;
    assert!(bucket.keys().await.is_empty());
    let parts: Vec<Bytes> = download.try_collect().await.unwrap();
    assert!(parts.concat() == data);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_download_survives_new_tags_but_no_write_that_keeps_the_mtime() {
    let bucket = Bucket::new();
    let file = bucket.put("a", &vec![7; 1 << 20], &[]).await;
    let mut download = bucket.store.open(file).await.unwrap().read(0..file.size);
    bucket
        .store
        .set_xattr(&file, "user.other", &1)
        .await
        .unwrap();
    assert!(download.try_next().await.is_ok());
    bucket
        .filesystem
        .write(file.ino, 0, b"new", false, at(2))
        .unwrap();
    bucket.set_mtime(file.ino, file.mtime);
    assert!(download.try_next().await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_unmarked_directories_of_an_earlier_version_go_with_their_last_object() {
    let bucket = Bucket::new();
    let place = bucket.store.place("bucket", "a/b/c").await.unwrap();
    let put = PutPath {
        target: place.target(ExpectedFile::Any),
        contents: PathContents::Bytes(Bytes::new()),
        umask: super::UMASK,
        mtime: Time::default(),
        xattrs: vec![xattr(OBJECT_XATTR, &metadata_of(b""))],
    };
    bucket.filesystem.put_path(&put, at(1)).unwrap();
    for path in ["bucket/a", "bucket/a/b"] {
        let directory = bucket.filesystem.namespace().lookup_path(path.as_ref());
        bucket
            .store
            .remove_xattr(&directory.unwrap().unwrap(), UMASK_XATTR)
            .await
            .unwrap();
    }
    bucket.remove("a/b/c").await;
    assert_eq!(bucket.keys().await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn rules_expire_exactly_their_objects_at_the_midnight_after_their_days() {
    let bucket = Bucket::new();
    let first = bucket.put("logs/a", b"1", &[]).await;
    let copied = bucket.put("logs/copied", b"1", &[]).await;
    bucket.set_mtime(copied.ino, Time::default());
    for (key, size, value) in [
        ("large", 3, "yes"),
        ("logs.txt", 2, "no"),
        ("small", 2, "yes"),
    ] {
        bucket.put(key, &vec![0; size], &[("old", value)]).await;
    }
    let by_tag = "<Filter><And><Tag><Key>old</Key><Value>yes</Value></Tag>\
        <ObjectSizeLessThan>3</ObjectSizeLessThan></And></Filter><Expiration><Days>5</Days></Expiration>";
    let rules = bucket
        .set_rules(&[
            "<Prefix>logs/</Prefix><Expiration><Days>1</Days></Expiration>",
            by_tag,
        ])
        .await;
    let today = first.mtime.seconds / DAY_SECONDS * DAY_SECONDS;
    // The later times leave a day for a test that runs across midnight.
    for (now, left) in [
        (
            today + 2 * DAY_SECONDS - 1,
            "large logs.txt logs/a logs/copied small",
        ),
        (today + 3 * DAY_SECONDS, "large logs.txt small"),
        (today + 7 * DAY_SECONDS, "large logs.txt"),
    ] {
        bucket
            .store
            .expire_in(("bucket", bucket.root), &rules, now)
            .await
            .unwrap();
        assert_eq!(bucket.keys().await.join(" "), left);
    }
}

/// A takeover brought back a rule that the owner had removed, and the gateway went on to apply it.
#[tokio::test(flavor = "multi_thread")]
async fn rules_from_before_a_takeover_remove_nothing_until_they_are_set_again() {
    let bucket = Bucket::new();
    let later = bucket.put("a", b"1", &[]).await.mtime.seconds + 9 * DAY_SECONDS;
    let rule = "<Prefix>a</Prefix><Expiration><Days>1</Days></Expiration>";
    let rules = bucket.set_rules(&[rule]).await;
    let expire = || {
        bucket
            .store
            .expire_in(("bucket", bucket.root), &rules, later)
    };
    bucket.takeover.0.store(7, Ordering::Relaxed);
    expire().await.unwrap();
    assert_eq!(bucket.keys().await, ["a"]);
    bucket.set_rules(&[rule]).await;
    expire().await.unwrap();
    assert_eq!(bucket.keys().await, [""; 0]);
}

/// The files in a directory that was moved into `trash/` were removed in the first night.
#[tokio::test(flavor = "multi_thread")]
async fn the_days_count_from_the_move_of_a_directory_even_if_it_stays_in_use() {
    let bucket = Bucket::new();
    let on_day = |day: i64| at(day * DAY_SECONDS);
    let filesystem = &bucket.filesystem;
    let mkdir = |parent, name: &[u8]| {
        filesystem
            .mkdir(parent, name, 0o755, on_day(1))
            .unwrap()
            .ino
    };
    let create =
        |parent, name: &[u8], day| filesystem.create(parent, name, 0o644, on_day(day)).unwrap();
    let [trash, project] = [&b"trash"[..], b"project"].map(|name| mkdir(bucket.root.ino, name));
    create(mkdir(project, b"below"), b"report", 1);
    create(mkdir(trash, b"unmoved"), b"old", 1);
    create(trash, b"z", 100);
    let (from, to) = ((bucket.root.ino, &b"project"[..]), (trash, &b"project"[..]));
    filesystem
        .rename(from, to, RenameMode::Replace, on_day(40))
        .unwrap();
    let rule = "<Prefix>trash/</Prefix><Expiration><Days>30</Days></Expiration>";
    let rules = bucket.set_rules(&[rule]).await;
    for (day, is_report_kept) in [(41, true), (70, true), (71, false)] {
        let now = day * DAY_SECONDS;
        let expiring = bucket.store.expire_in(("bucket", bucket.root), &rules, now);
        expiring.await.unwrap();
        let keys = bucket.keys().await;
        let has = |key: &str| keys.iter().any(|known| known == key);
        assert_eq!(
            has("trash/project/below/report"),
            is_report_kept,
            "on day {day}"
        );
        assert!(!has("trash/unmoved/old") && has("trash/z"));
        create(project, day.to_string().as_bytes(), day);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rule_aborts_the_old_uploads_below_its_prefix() {
    let bucket = Bucket::new();
    let abort = "<Filter><Prefix>a</Prefix></Filter>\
        <AbortIncompleteMultipartUpload><DaysAfterInitiation>2</DaysAfterInitiation></AbortIncompleteMultipartUpload>";
    bucket.set_rules(&[abort]).await;
    let mut ids = Vec::new();
    for key in ["a", "b"] {
        let record = UploadRecord {
            key: key.to_owned(),
            headers: TextMap::new(),
            settings: ObjectSettings::default(),
            checksum: None,
            is_composite: false,
        };
        ids.push(
            bucket
                .store
                .begin_upload(&bucket.root, &record)
                .await
                .unwrap(),
        );
    }
    for (days, left) in [(1, 2), (3, 1)] {
        let now = Time::now().seconds + days * DAY_SECONDS;
        bucket.store.sweep_once(Duration::MAX, now).await.unwrap();
        assert_eq!(
            bucket.store.uploads(bucket.root.ino).await.unwrap().len(),
            left
        );
    }
    assert!(bucket.store.upload("bucket", "b", &ids[1]).await.is_ok());
}
