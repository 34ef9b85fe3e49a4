//! Public names of an earlier release. Programs that import them must still compile, even after a name was changed.
#![expect(unused_imports, reason = "importing the names is the test")]
#![expect(deprecated, reason = "the former names are deprecated")]

mod codec {
    use qsfs_zstor::codec::{
        CHUNK_BYTES, CHUNK_BYTES_MAX, CHUNKS_MAX, ChunkEntry, ChunkError, ChunkOpener, ChunkSealer,
        CoderError, EncodedPiece, Layout, LayoutError, OBJECT_BYTES_MAX, OBJECT_VERSION,
        ObjectError, ObjectHeader, ObjectIds, PIECE_BYTES, PieceRef, PieceSlice, ReadPlan,
        RebuildError, RecoverError, RecoveredStripe, SHARD_ALIGN_BYTES, ShardHashes,
        ShardRebuilder, Stripe, StripeCoder, StripeEncoder, StripeError, TAG_BYTES, TooFewShards,
        UnsupportedCpu, check_cpu, record_from_pieces,
    };
}

mod id {
    use qsfs_zstor::id::{
        AgentId, BackendId, ClientId, ClusterId, DatafileId, Epoch, IdError, KeyId, LocationName,
        MetadId, NAME_BYTES_MAX, NodeName, Salt, ShardHash, Stream, VolumeId, VolumeName,
    };
}

mod key {
    use qsfs_zstor::key::{ObjectIds, VOLUME_KEY_BYTES, VolumeKey};
}

mod piece {
    use qsfs_zstor::piece::{
        PIECE_BYTES_MAX, PIECE_HEADER_BYTES, PIECE_VERSION, PieceError, PieceHeader, PieceKey,
        encode_piece, finish_piece, verify_piece,
    };
}

mod placement {
    use qsfs_zstor::placement::{
        CHOSEN_SHARDS_MAX, Candidate, Moves, Placement, Site, Survival, Survive, Unplaceable,
        best_survival, choose, holds, moves, policy_for_geometry, room_per_shard,
        smallest_geometry, strictly_meets, survival,
    };
}

mod policy {
    use qsfs_zstor::policy::{Geometry, Policy, PolicyError, SHARDS_MAX};
}

mod record {
    use qsfs_zstor::record::{EncodingRecord, Shard, ShardState};
}

#[test]
fn former_functions_give_their_errors_as_the_released_texts() {
    use qsfs_zstor::placement::{
        Survive, best_survival, policy_for_geometry, smallest_geometry, strictly_meets,
    };
    let geometry = "2+1".parse().expect("a valid geometry");
    let text = "2+1 needs 3 backends, one per shard, and 0 are joined; join more or choose a smaller geometry";
    let too_few = Err(text.to_owned());
    assert_eq!(best_survival(geometry, &[]), too_few);
    assert_eq!(
        policy_for_geometry(geometry, Survive::default(), &[]),
        too_few
    );
    assert_eq!(strictly_meets(geometry, Survive::default(), &[]), too_few);
    let no_geometry = Err("no geometry fits 0 backends: join at least two".to_owned());
    assert_eq!(smallest_geometry(Survive::default(), &[]), no_geometry);
}
