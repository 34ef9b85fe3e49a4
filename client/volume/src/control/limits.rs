//! The limits that the owner of a mount chooses: its rates, and how much may wait to be pushed.

use crate::backlog::MaxAtRisk;
use crate::compaction::limit::CompactionLimit;
use qsfs_link::{Limit, scheduler};
use serde::{Deserialize, Serialize};

/// The limits of a mount. In JSON, a rate is the text that its option takes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Limits {
    /// The limit on the rate of everything that is sent to backends.
    #[serde(with = "text")]
    pub upload: Limit,
    /// The limit on the rate of everything that is fetched from backends.
    #[serde(with = "text")]
    pub download: Limit,
    /// The limit on the data that waits to be pushed.
    pub max_at_risk: MaxAtRisk,
    /// The limit on what compaction copies. `None` if the mount is too old to have one.
    #[serde(default, with = "optional_text")]
    pub compaction: Option<CompactionLimit>,
}

/// New values of [`Limits`]. A limit that is absent stays as it is.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LimitsChange {
    /// See [`Limits::upload`].
    #[serde(with = "optional_text")]
    pub upload: Option<Limit>,
    /// See [`Limits::download`].
    #[serde(with = "optional_text")]
    pub download: Option<Limit>,
    /// See [`Limits::max_at_risk`].
    pub max_at_risk: Option<MaxAtRisk>,
    /// See [`Limits::compaction`].
    #[serde(with = "optional_text")]
    pub compaction: Option<CompactionLimit>,
}

impl LimitsChange {
    /// Adds a later change to this one.
    pub(crate) fn add(&mut self, later: Self) {
        *self = Self {
            upload: later.upload.or(self.upload.take()),
            download: later.download.or(self.download.take()),
            max_at_risk: later.max_at_risk.or(self.max_at_risk),
            compaction: later.compaction.or(self.compaction.take()),
        };
    }

    /// Applies the limits of the rates, which hold for the whole process.
    pub(crate) fn set_rates(&self) {
        if let Some(limit) = &self.upload {
            scheduler().upload().set_limit(limit.clone());
        }
        if let Some(limit) = &self.download {
            scheduler().download().set_limit(limit.clone());
        }
    }
}

mod text {
    use qsfs_link::Limit;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(limit: &Limit, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(limit)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Limit, D::Error> {
        String::deserialize(from)?.parse().map_err(Error::custom)
    }
}

mod optional_text {
    use qsfs_link::LimitError;
    use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};
    use std::str::FromStr;

    pub(super) fn serialize<S: Serializer>(
        limit: &Option<impl ToString>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        limit.as_ref().map(ToString::to_string).serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>, T: FromStr<Err = LimitError>>(
        from: D,
    ) -> Result<Option<T>, D::Error> {
        let text = Option::<String>::deserialize(from)?;
        text.map(|text| text.parse().map_err(Error::custom))
            .transpose()
    }
}
