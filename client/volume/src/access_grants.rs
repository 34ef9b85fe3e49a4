//! Suspends the public access and the lifecycle rules of S3 buckets after the volume has gone back.
//!
//! Each such *grant* is an extended attribute, so it returns with any earlier state. A second attribute names the
//! [`Era`] in which the grant was made or confirmed, and the grant is in force only in that era. Going back begins a
//! new era, which only metad knows. So nothing needs to be recorded when a grant ends, by whatever means that happens.
//!
//! Gateways enforce this. `confirm` lists and confirms what is suspended, and `unchanged` keeps in force what the
//! restore of a snapshot has not touched.

mod buckets;
pub(crate) mod confirm;
#[cfg(test)]
mod tests;
pub(crate) mod unchanged;

use qsfs_fs::namespace::{Attributes, Ino};
use qsfs_proto::api::{Head, MetadError, Secret};
use qsfs_proto::internal::{BreakKind, VolumeBreak};
use qsfs_shared::internal::AccessRules;
use qsfs_zstor::random::os_random;

/// The attribute of a bucket with the time in ms at which a version up to 0.10.0 has last hidden one of its objects.
pub const HIDDEN_XATTR: &str = "trusted.qsfs.s3.hidden";
/// The attribute of a bucket with the generation of its marks.
pub const GENERATION_XATTR: &str = "trusted.qsfs.s3.marks";
/// The attribute of a bucket with the era in which all its public objects were confirmed.
pub const OBJECTS_ERA_XATTR: &str = "trusted.qsfs.s3.era.objects";
/// The subject of the access rule that changes whenever the volume goes back without a break.
const WENT_BACK_SUBJECT: &str = "went back";

/// A setting that lets anybody read, or that deletes objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Grant {
    /// The ACL `public-read` of a bucket.
    BucketAcl,
    /// The policy of a bucket.
    Policy,
    /// The lifecycle rules of a bucket.
    Lifecycle,
    /// The ACL `public-read` of an object. Its value is the object's [mark](public_mark).
    ObjectAcl,
}

impl Grant {
    /// Returns the attribute with the setting. Only root can set such attributes through a mount.
    pub const fn xattr(self) -> &'static str {
        match self {
            Self::BucketAcl => "trusted.qsfs.s3.public",
            Self::Policy => "trusted.qsfs.s3.policy",
            Self::Lifecycle => "trusted.qsfs.s3.lifecycle",
            Self::ObjectAcl => "trusted.qsfs.s3.public-at",
        }
    }

    /// Returns the attribute with the era of the setting.
    pub const fn era_xattr(self) -> &'static str {
        match self {
            Self::BucketAcl => "trusted.qsfs.s3.era.public",
            Self::Policy => "trusted.qsfs.s3.era.policy",
            Self::Lifecycle => "trusted.qsfs.s3.era.lifecycle",
            Self::ObjectAcl => "trusted.qsfs.s3.era.public-at",
        }
    }
}

/// The time since a volume last went back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Era {
    name: String,
    /// Whether the volume has not gone back since the upgrade from 0.10.0, whose grants name no era.
    is_first: bool,
}

/// Whether a break was recorded when it happened. The others are inferred from what versions up to 0.10.0 have left.
fn is_recorded(one: &VolumeBreak) -> bool {
    one.head != Head::default()
        || !one.tail.is_empty()
        || matches!(one.kind, BreakKind::Takeover | BreakKind::Recovery)
}

impl Era {
    /// Asks metad for the present era.
    pub async fn read(rules: &dyn AccessRules) -> Result<Self, MetadError> {
        // The rule is read first, because an outdated copy of the metadata may tell the breaks, but never a rule.
        let went_back = rules.get(&[WENT_BACK_SUBJECT.to_owned()]).await?;
        let went_back = went_back.first().map_or("", |rule| &rule.0);
        let breaks = rules.breaks().await?;
        Ok(Self {
            name: format!("{}/{went_back}", breaks.last_epoch().0),
            is_first: went_back.is_empty() && !breaks.breaks.iter().any(is_recorded),
        })
    }

    /// Begins a new era for a way back that is no break, such as the restore of a snapshot.
    pub(crate) async fn begin(rules: &dyn AccessRules) -> Result<(), MetadError> {
        // metad has room for a rule with this prefix even if the volume has reached its limit.
        let rule = Secret(format!("back-{:016x}", os_random::<u64>()));
        rules.set(WENT_BACK_SUBJECT, rule).await.map(drop)
    }

    /// Returns what a grant stores as its era.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether a grant that has stored this era is in force.
    pub fn admits(&self, stored: Option<&str>) -> bool {
        stored.map_or(self.is_first, |stored| stored == self.name)
    }

    /// Whether a public object is in force, given its own era and the [`OBJECTS_ERA_XATTR`] of its bucket.
    pub fn admits_object(&self, own: Option<&str>, of_bucket: Option<&str>) -> bool {
        self.admits(own) || of_bucket == Some(self.name())
    }
}

/// Names a setting of a bucket for its access rule. The name outlasts a rename, and no bucket gets it again after a
/// rollback.
pub fn subject_of(bucket: &Attributes, xattr: &str) -> String {
    format!("{xattr} {} {}", bucket.ino.0, bucket.btime.seconds)
}

/// Returns the access rule that allows this policy and no earlier one.
pub fn rule_of_policy(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_string()
}

/// Returns the value that makes an object public. It holds nowhere else to which a mount may move the file. `path` is
/// the key without a final slash, and `generation` is the [`GENERATION_XATTR`] of the bucket.
pub fn public_mark(bucket: Ino, path: &[u8], generation: Option<u64>) -> String {
    let hash = blake3::hash(&[&bucket.0.to_le_bytes(), path].concat()).to_hex();
    match generation {
        None => hash[..32].to_owned(),
        Some(generation) => format!("{}-{generation}", &hash[..32]),
    }
}
