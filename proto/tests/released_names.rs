//! Public names of an earlier release. Programs that import them must still compile, even after a name was changed.
#![expect(unused_imports, reason = "importing the names is the test")]
#![expect(deprecated, reason = "the former names are deprecated")]

mod api {
    use qsfs_proto::api::{
        Agent, AgentOrder, AgentReport, Applied, Backend, BackendAddress, BackendFacts,
        ClientReport, ClusterSettings, Freshness, Head, Intent, JoinGrant, JoinRequest, Lease,
        Member, MetadError, Mutation, PlacementAnswer, RebuildJob, Role, Secret, ShardReport,
        TokenInfo, Verdict, Volume, VolumeSettings, VotersLeft,
    };
}

mod ca {
    use qsfs_proto::ca::{
        CA_VALIDITY, CaError, CertificateAuthority, LEAF_VALIDITY, LEAF_VALIDITY_MIN,
    };
}

mod client {
    use qsfs_proto::client::{
        AgentSession, MUTATIONS_IN_FLIGHT_MAX, MetadClient, Observed, PAGE_MAX, RECORDS_MAX,
        Timing, Watching,
    };
}

mod context {
    use qsfs_proto::context::{
        CONTEXT_BYTES_MAX, CONTEXT_SYSTEM_PATH, CONTEXT_VARIABLE, Context, ContextError,
    };
}

mod dial {
    use qsfs_proto::dial::{ByteStream, Dial};
}

mod identity {
    use qsfs_proto::identity::{
        CA_FILE, CERT_FILE, Identity, IdentityError, IdentityPem, KEY_FILE, KeyRequest,
        LiveIdentity, NEXT_KEY_FILE, PEM_BYTES_MAX, PeerIdentity, SUBJECT_BYTES_MAX, Validity,
        VolumeScope,
    };
}

mod join {
    use qsfs_proto::join::{Joiner, join};
}

mod raft {
    use qsfs_proto::raft::{RAFT_MESSAGE_BYTES_MAX, RaftCallError, RaftPeer, RaftRpc};
}

mod renewal {
    use qsfs_proto::renewal::{
        ClusterFile, Home, IdentityDir, Renewal, RenewalError, Signer, Situation, Step, plan,
        request,
    };
}

mod server {
    use qsfs_proto::server::{
        CallError, Consistency, MESSAGE_BYTES_MAX, MUTATION_STREAMS_MAX, MetadService,
        PENDING_BYTES_MAX, PENDING_BYTES_MAX_ALL, Places, READS_MAX, REPORT_BYTES_MAX,
        RaftTransport, RequestId, SESSION_QUEUE_MAX, SESSIONS_MAX, STREAMS_MAX, ServeError, Watch,
        serve, serve_known,
    };
}

mod status {
    use qsfs_proto::status::{
        BackendStatus, Finding, LossBudget, QuorumStatus, ResilverStatus, RotStatus,
        SCHEMA_VERSION, Status, StatusVerdict, VolumeStatus,
    };
}

mod tls {
    use qsfs_proto::tls::{
        AGENT_SERVER_NAME, ClientAuth, METAD_SERVER_NAME, TlsError, client_config,
        negotiated_group, peer_identity, provider, server_config,
    };
}

mod token {
    use qsfs_proto::token::{
        JoinToken, TOKEN_CHARS_MAX, TOKEN_ENDPOINTS_MAX, TOKEN_PREFIX, TokenError, secret_hash,
    };
}

mod watch {
    use qsfs_proto::watch::{Change, WatchEvent, WatchRequest};
}
