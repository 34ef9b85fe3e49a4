//! Asks the cluster what a machine must know before it uses its token.

use super::{DEADLINES, JoinStub, call_any_endpoint};
use crate::addresses::given_first;
use crate::api::MetadError;
use crate::internal::{JoinPreview, PreviewRequest};
use crate::tls::grpc_join_config;
use crate::token::JoinToken;
use crate::wire::{Wire as _, pb};

/// Checks that the token can still be used, and lets the leader connect to `addresses`. The token stays unused.
/// The addresses in `given` are tried before those of the token.
pub async fn preview(
    token: &JoinToken,
    addresses: &[String],
    given: &[String],
) -> Result<JoinPreview, MetadError> {
    let (config, _) = grpc_join_config(token.ca_hash())
        .map_err(|error| MetadError::Unreachable(error.to_string()))?;
    let call = |mut stub: JoinStub| {
        let request = PreviewRequest {
            secret: token.secret(),
            addresses: addresses.to_vec(),
        };
        let request: pb::PreviewRequest = request.to_wire();
        async move { stub.preview(request).await }
    };
    call_any_endpoint(
        &given_first(given, token.endpoints()),
        config,
        &call,
        DEADLINES,
    )
    .await
}
