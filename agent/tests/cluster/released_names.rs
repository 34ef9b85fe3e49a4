//! Public names of an earlier release. Programs that import them must still compile, even after a name was changed.
#![expect(unused_imports, reason = "importing the names is the test")]
#![expect(deprecated, reason = "the former names are deprecated")]

mod root {
    use qsfs_agent::{
        AgentError, AttachSpec, BackendSpec, JoinOptions, Joined, ServeOptions, join,
        renew_certificate, serve,
    };
}

mod cluster {
    use qsfs_agent::cluster::{Cluster, Session, Swap};
}

mod jobs {
    use qsfs_agent::jobs::{
        Action, Event, Job, JobQueue, Limits, Outcome, QUEUE_MAX, ShardKey, Ticket, WINDOW_ROWS_MAX,
    };
}

mod options {
    use qsfs_agent::options::{
        AttachSpec, BackendSpec, CAPACITY_BYTES_MIN, JoinOptions, OptionError, ServeOptions,
        parse_size,
    };
}

mod orphans {
    use qsfs_agent::orphans::{Claim, ORPHAN_GRACE_MS, ORPHANS_MAX, Orphans, claim};
}

mod scrub {
    use qsfs_agent::scrub::{Action, Cursor, Event, RETRY_MS_MAX, RETRY_MS_MIN, Tour};
}

mod store {
    use qsfs_agent::store::{
        Check, CheckAddress, Connect, KeyPage, Noticed, PieceStore, StoreError, StoredKey, Stores,
    };
}
