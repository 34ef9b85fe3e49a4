//! The gRPC messages, clients and servers under the names that they had in an earlier release.
//!
//! Aliases cannot keep these names working: the fields had other names, and one message stood for several messages of
//! the CSI specification. So the types are generated from a frozen copy of the released definitions.

#[expect(deprecated, reason = "this is where the former names are kept")]
pub use released::*;

#[deprecated = "use `qsfs_csi::v1`, which has the names of the specification"]
#[allow(
    missing_docs,
    deprecated,
    clippy::too_many_lines,
    clippy::allow_attributes_without_reason,
    reason = "generated code"
)]
mod released {
    include!(concat!(env!("OUT_DIR"), "/released/csi.v1.rs"));
}

#[cfg(test)]
mod tests {
    #![expect(deprecated, reason = "these tests pin the released names")]

    use crate::v1;
    use crate::v1::volume_capability::access_mode::Mode;
    use prost::Message;

    /// Decodes a released message as its successor, which must have all the same fields.
    fn upgraded<T: Message + Default>(released: &impl Message) -> T {
        let bytes = released.encode_to_vec();
        let new = T::decode(&bytes[..]).expect("the types of the fields are the same");
        assert_eq!(new.encode_to_vec(), bytes);
        new
    }

    fn capability() -> Option<crate::Capability> {
        Some(crate::Capability {
            block: None,
            filesystem: Some(crate::Filesystem {
                fs_type: "qsfs".into(),
                options: vec!["noexec".into()],
            }),
            access: Some(crate::Access {
                mode: crate::Mode::MultiNodeReaderOnly.into(),
            }),
        })
    }

    #[test]
    fn the_requests_that_a_released_node_has_stored_are_read() {
        let staged: v1::NodeStageVolumeRequest = upgraded(&crate::Stage {
            volume: "a".into(),
            path: "/staging".into(),
            capability: capability(),
            secrets: [("kit".into(), "text".into())].into(),
        });
        assert_eq!(staged.staging_target_path, "/staging");
        assert_eq!(
            staged.volume_capability.as_ref().map(crate::requests::mode),
            Some(Mode::MultiNodeReaderOnly)
        );
        let published: v1::NodePublishVolumeRequest = upgraded(&crate::Publish {
            volume: "a".into(),
            staging_path: "/staging".into(),
            path: "/pod".into(),
            capability: capability(),
            read_only: true,
        });
        assert_eq!(published.target_path, "/pod");
    }

    #[test]
    fn a_released_client_creates_the_same_volume() {
        let request: v1::CreateVolumeRequest = upgraded(&crate::NewVolume {
            name: "b".into(),
            capacity: Some(crate::CapacityRange {
                required_bytes: 1,
                limit_bytes: 2,
            }),
            capabilities: capability().into_iter().collect(),
            parameters: [("policy".into(), "2+1".into())].into(),
            source: Some(crate::Source {
                snapshot: Some(crate::Id { id: "a@s".into() }),
                volume: None,
            }),
        });
        let snapshot = request
            .volume_content_source
            .and_then(|source| source.snapshot);
        assert_eq!(
            snapshot.map(|snapshot| snapshot.snapshot_id),
            Some("a@s".into())
        );
    }
}
