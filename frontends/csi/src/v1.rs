//! Messages, clients and servers for the Container Storage Interface, generated from `csi.proto`.
#![allow(
    missing_docs,
    clippy::too_many_lines,
    clippy::allow_attributes_without_reason,
    reason = "generated code"
)]

tonic::include_proto!("csi.v1");
