//! The objects of the Kubernetes API, with the fields that QSFS reads.

use data_encoding::BASE64;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// The label that says what a secret is for.
pub(super) const KIND_LABEL: &str = "qsfs-kind";

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ObjectMeta {
    name: String,
    pub(super) labels: BTreeMap<String, String>,
    /// `None` for an object that Kubernetes has not stored yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) resource_version: Option<String>,
    #[serde(flatten)]
    other: Map<String, Value>,
}

#[derive(Deserialize)]
pub(super) struct Node {
    pub(super) metadata: ObjectMeta,
}

#[derive(Deserialize)]
pub(super) struct SecretList {
    pub(super) items: Option<Vec<Secret>>,
}

/// A Kubernetes secret. It preserves the fields that QSFS does not know, because an update replaces the whole object.
#[derive(Serialize, Deserialize)]
pub(crate) struct Secret {
    pub(super) metadata: ObjectMeta,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    data: BTreeMap<String, Base64>,
    #[serde(flatten)]
    other: Map<String, Value>,
}

impl Secret {
    /// Returns a secret without data, whose label says that it is for a `kind` of object.
    pub(crate) fn new(name: &str, kind: &str) -> Self {
        Self {
            metadata: ObjectMeta {
                name: name.to_owned(),
                labels: [(KIND_LABEL.to_owned(), kind.to_owned())].into(),
                ..ObjectMeta::default()
            },
            data: BTreeMap::new(),
            other: Map::from_iter([
                ("apiVersion".into(), "v1".into()),
                ("kind".into(), "Secret".into()),
            ]),
        }
    }

    pub(crate) fn name(&self) -> &str {
        &self.metadata.name
    }

    pub(crate) fn is(&self, kind: &str) -> bool {
        self.metadata
            .labels
            .get(KIND_LABEL)
            .is_some_and(|label| label == kind)
    }

    /// Returns the text of a field, which is empty if the field is missing.
    pub(crate) fn get(&self, field: &str) -> String {
        self.data.get(field).map_or_else(String::new, |value| {
            qsfs_proto::text::decode(&value.0).to_string()
        })
    }

    pub(crate) fn set(&mut self, field: &str, value: &str) {
        self.data.insert(field.to_owned(), Base64(value.into()));
    }
}

/// Bytes that are encoded as base64 in JSON. Go encodes an empty value as `null` or as an empty string.
struct Base64(Vec<u8>);

impl Serialize for Base64 {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Base64 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = Option::<String>::deserialize(deserializer)?.unwrap_or_default();
        let bytes = BASE64.decode(text.as_bytes());
        bytes.map(Self).map_err(|error| {
            D::Error::custom(format!("a field of a secret is not base64: {error}"))
        })
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::Secret;
    use serde_json::{from_value, json, to_value};

    /// A damaged kit was once read as an empty field, which made its volume look unfinished.
    #[test]
    fn a_field_that_is_not_base64_is_an_error() {
        let secret =
            |kit| from_value::<Secret>(json!({"metadata": {"name": "a"}, "data": {"kit": kit}}));
        assert_eq!(secret(json!("a2l0")).unwrap().get("kit"), "kit");
        assert_eq!(secret(json!(null)).unwrap().get("kit"), "");
        assert!(secret(json!("a2l0!")).is_err());
    }

    #[test]
    fn an_update_keeps_what_others_have_added() {
        let metadata = json!({"name": "a", "labels": {"b": "c"}, "resourceVersion": "7", "annotations": {"d": "e"}});
        let mut object =
            json!({"type": "Opaque", "metadata": metadata, "data": {"binary": "/w=="}});
        let mut secret: Secret = from_value(object.clone()).unwrap();
        secret.set("kit", "kit");
        object["data"]["kit"] = "a2l0".into();
        assert_eq!(to_value(&secret).unwrap(), object);
    }
}
