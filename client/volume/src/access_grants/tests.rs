#![expect(clippy::unwrap_used, reason = "tests")]

use super::confirm::{Confirmation, GrantError};
use super::unchanged::StateBefore;
use super::*;
use crate::access_keys::{AccessKey, AccessKeyAction};
use async_trait::async_trait;
use parking_lot::Mutex;
use qsfs_fs::filesystem::testing::{MemoryStore, at, replayed, scratch};
use qsfs_fs::filesystem::{FileSystem, FileSystemOptions};
use qsfs_fs::namespace::{RenameMode, XattrMode};
use qsfs_proto::internal::VolumeBreaks;
use qsfs_zstor::id::{DatafileId, Epoch};
use std::collections::HashMap;
use std::sync::Arc;

#[derive(Default)]
struct Metad {
    rules: Mutex<HashMap<String, String>>,
    breaks: Mutex<VolumeBreaks>,
    is_full: bool,
}

#[async_trait]
impl AccessRules for Metad {
    async fn get(&self, subjects: &[String]) -> Result<Vec<Secret>, MetadError> {
        let rules = self.rules.lock();
        let rule = |subject: &String| Secret(rules.get(subject).cloned().unwrap_or_default());
        Ok(subjects.iter().map(rule).collect())
    }

    async fn set(&self, subject: &str, rule: Secret) -> Result<bool, MetadError> {
        if self.is_full {
            return Err(MetadError::Denied("the limit is reached".to_owned()));
        }
        self.rules.lock().insert(subject.to_owned(), rule.0);
        Ok(true)
    }

    async fn breaks(&self) -> Result<VolumeBreaks, MetadError> {
        Ok(self.breaks.lock().clone())
    }

    fn newest_epoch(&self) -> Epoch {
        Epoch(0)
    }
}

/// A volume whose grants name no era, as 0.10.0 has stored them.
struct Volume {
    filesystem: Arc<FileSystem>,
    metad: Metad,
    _dir: tempfile::TempDir,
}

impl Volume {
    fn new() -> Self {
        let dir = scratch();
        let namespace = Arc::new(replayed(dir.path(), &[]));
        let memory = Arc::new(MemoryStore::new(1 << 30));
        let filesystem = FileSystem::new(namespace, memory, FileSystemOptions::default(), at(0));
        Self {
            filesystem: Arc::new(filesystem.unwrap()),
            metad: Metad::default(),
            _dir: dir,
        }
    }

    fn set(&self, ino: Ino, name: &str, json: &str) {
        let (name, value) = (name.as_bytes(), json.as_bytes());
        let set = self
            .filesystem
            .setxattr(ino, name, value, XattrMode::Any, at(1));
        set.unwrap();
    }

    /// Makes a bucket with this grant, and with the object `dir/file`. Returns the bucket, `dir` and `file`.
    fn bucket(&self, name: &str, grant: Grant) -> [Ino; 3] {
        let mkdir = |parent, name: &[u8]| {
            self.filesystem
                .mkdir(parent, name, 0o755, at(1))
                .unwrap()
                .ino
        };
        let bucket = mkdir(Ino::ROOT, name.as_bytes());
        let dir = mkdir(bucket, b"dir");
        let file = self
            .filesystem
            .create(dir, b"file", 0o644, at(1))
            .unwrap()
            .ino;
        let mark = format!("\"{}\"", public_mark(bucket, b"dir/file", None));
        match grant {
            Grant::BucketAcl => self.set(bucket, grant.xattr(), "true"),
            Grant::Policy => self.set(bucket, grant.xattr(), "\"text\""),
            Grant::Lifecycle => self.set(bucket, grant.xattr(), "[{}]"),
            Grant::ObjectAcl => self.set(file, grant.xattr(), &mark),
        }
        [bucket, dir, file]
    }

    fn add_break(&self, epoch: u64, kind: BreakKind, datafile: u64) {
        let head = Head {
            datafile: DatafileId(datafile),
            ..Head::default()
        };
        let new = VolumeBreak::new(Epoch(epoch), kind, head);
        self.metad.breaks.lock().breaks.push(new);
    }

    /// Returns the names of the buckets in which something was suspended.
    async fn confirm(&self, buckets: &[&str], apply: bool) -> String {
        let buckets = buckets.iter().map(|name| (*name).to_owned()).collect();
        let request = Confirmation { buckets, apply };
        let found = request.run(&self.filesystem, &self.metad).await.unwrap();
        Vec::from_iter(found.into_iter().map(|one| one.bucket)).join(" ")
    }

    fn snapshot(&self, name: &str) -> u64 {
        let made = self
            .filesystem
            .create_snapshot(name.as_bytes(), false, at(2).now);
        made.unwrap().number
    }

    async fn restore(&self, name: &str, name_of_before: &str) -> bool {
        let before = StateBefore {
            era: Era::read(&self.metad).await.unwrap(),
            snapshot: self.snapshot(name_of_before),
        };
        Era::begin(&self.metad).await.unwrap();
        let restored = self.filesystem.restore_snapshot(name.as_bytes(), at(9).now);
        restored.unwrap();
        let kept = before.keep_unchanged(&self.filesystem, &self.metad).await;
        kept.unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_break_suspends_all_grants_but_an_upgrade_does_not() {
    let volume = Volume::new();
    volume.bucket("acl", Grant::BucketAcl);
    volume.bucket("expiry", Grant::Lifecycle);
    volume.bucket("object", Grant::ObjectAcl);
    volume.bucket("policy", Grant::Policy);
    // These are inferred from what 0.10.0 has left.
    volume.add_break(1, BreakKind::MirrorRecovery, 0);
    volume.add_break(2, BreakKind::Restore, 0);
    volume.add_break(3, BreakKind::Rollback, 0);
    assert_eq!(volume.confirm(&[], false).await, "");
    let kinds = [
        BreakKind::MirrorRecovery,
        BreakKind::Takeover,
        BreakKind::FallBack,
        BreakKind::Rollback,
        BreakKind::Restore,
        BreakKind::Recovery,
    ];
    for (epoch, kind) in (4..).zip(kinds) {
        volume.add_break(epoch, kind, 7);
        assert_eq!(volume.confirm(&[], false).await, "acl expiry object policy");
        assert_eq!(volume.confirm(&["object"], true).await, "object");
        assert_eq!(volume.confirm(&[], true).await, "acl expiry policy");
        assert_eq!(volume.confirm(&[], false).await, "", "{kind:?}");
    }
    let mistyped = Confirmation {
        buckets: vec!["acls".to_owned()],
        apply: true,
    };
    let refused = mistyped.run(&volume.filesystem, &volume.metad).await;
    assert!(matches!(refused, Err(GrantError::UnknownBucket(_))));
}

#[tokio::test(flavor = "multi_thread")]
async fn what_an_access_rule_has_ended_cannot_be_confirmed() {
    let volume = Volume::new();
    for (name, grant, xattr, rule) in [
        ("acl", Grant::BucketAcl, Grant::BucketAcl.xattr(), "private"),
        ("object", Grant::ObjectAcl, HIDDEN_XATTR, "5"),
        ("policy", Grant::Policy, Grant::Policy.xattr(), "private"),
    ] {
        let bucket = volume.filesystem.getattr(volume.bucket(name, grant)[0]);
        let subject = subject_of(&bucket.unwrap(), xattr);
        volume.metad.rules.lock().insert(subject, rule.to_owned());
    }
    volume.add_break(1, BreakKind::Rollback, 7);
    assert_eq!(volume.confirm(&[], true).await, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_keeps_only_the_grants_under_which_nothing_has_come_back() {
    for grant in [
        Grant::BucketAcl,
        Grant::Policy,
        Grant::Lifecycle,
        Grant::ObjectAcl,
    ] {
        let volume = Volume::new();
        let fs = &volume.filesystem;
        // Without an access key, nobody looks for public objects, and they all stay suspended.
        let key = AccessKey::generate(String::new(), None, false);
        AccessKeyAction::Add(key).run(fs).unwrap();
        let names = [
            "deleted", "ended", "grown", "moved", "renamed", "same", "written",
        ];
        let [deleted, ended, grown, moved, _, _, written] =
            names.map(|name| volume.bucket(name, grant));
        // The walk must get beyond the first page of a directory.
        for number in 0..300 {
            let name = format!("{number}");
            fs.create(deleted[0], name.as_bytes(), 0o644, at(1))
                .unwrap();
        }
        volume.snapshot("old");
        fs.unlink(deleted[1], b"file", at(3)).unwrap();
        let holder = ended[if grant == Grant::ObjectAcl { 2 } else { 0 }];
        fs.removexattr(holder, grant.xattr().as_bytes(), at(3))
            .unwrap();
        fs.create(grown[1], b"new", 0o644, at(3)).unwrap();
        let rename = |from: (Ino, &str), to: &str| {
            let (from, to) = ((from.0, from.1.as_bytes()), (Ino::ROOT, to.as_bytes()));
            fs.rename(from, to, RenameMode::Replace, at(3)).unwrap();
        };
        rename((moved[0], "dir"), "Private");
        rename((Ino::ROOT, "renamed"), "Withdrawn");
        fs.write(written[2], 0, b"redacted", false, at(3)).unwrap();
        let suspended = "deleted ended moved renamed written";
        assert!(volume.restore("old", "first").await);
        assert_eq!(volume.confirm(&[], false).await, suspended, "{grant:?}");
        // A second restore changes no file, and must not take the suspended grants for ones that were in force.
        assert!(volume.restore("old", "second").await);
        assert_eq!(volume.confirm(&[], true).await, suspended, "{grant:?}");
        assert!(!volume.restore("old", "third").await);
        assert_eq!(volume.confirm(&[], false).await, "", "{grant:?}");
    }
}

/// Without room for its rule, a new key was stored unsealed, and a restore undid its removal.
#[tokio::test(flavor = "multi_thread")]
async fn a_volume_without_room_for_rules_gets_no_new_key_but_can_remove_one() {
    let mut volume = Volume::new();
    volume.metad.is_full = true;
    let (filesystem, rules) = (&volume.filesystem, &volume.metad);
    let key = AccessKey::generate(String::new(), None, false);
    let add = AccessKeyAction::Add(key.clone());
    let refusal = add.run_with_rules(filesystem, rules).await.unwrap_err();
    assert!(refusal.to_string().contains("qsfs s3 key rm"), "{refusal}");
    assert_eq!(add.run(filesystem).unwrap().len(), 1);
    let remove = AccessKeyAction::Remove(key.id);
    assert!(
        remove
            .run_with_rules(filesystem, rules)
            .await
            .unwrap()
            .is_empty()
    );
}
