//! The requests of the control socket, each with the type of its answer. [`super::Client::call`] sends them.
//!
//! On the socket they are the variants of [`Request`] and [`Answer`].

use super::{
    Answer, ChangedPath, Evicted, FileInfo, LimitsChange, LocalPart, PinList, QuotaChange,
    QuotaStatus, Request, SnapshotAction, SpaceReport, Synced, Warmed,
};
use crate::access_grants::confirm::{Confirmation, SuspendedBucket};
use crate::access_keys::{AccessKey, AccessKeyAction};
use std::path::PathBuf;

/// A request that has one type of answer.
pub trait Call: Into<Request> {
    /// What the mount answers when the request succeeds.
    type Output;

    /// Extracts the output from an answer. Returns `None` if the answer belongs to another kind of request.
    fn output(answer: Answer) -> Option<Self::Output>;
}

/// Defines a request whose name and fields are those of a variant of [`Request`].
macro_rules! request {
    (
        $(#[$doc:meta])*
        $name:ident $({ $($(#[$field_doc:meta])* $field:ident: $type:ty,)* })? -> $output:ty;
        $answer:pat => $value:expr
    ) => {
        request!(@struct $(#[$doc])* $name $({ $($(#[$field_doc])* $field: $type,)* })?);

        impl From<$name> for Request {
            fn from($name { $($($field),*)? }: $name) -> Self {
                Self::$name { $($($field),*)? }
            }
        }

        impl Call for $name {
            type Output = $output;

            fn output(answer: Answer) -> Option<$output> {
                match answer {
                    $answer => Some($value),
                    _ => None,
                }
            }
        }
    };
    (@struct $(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy)]
        pub struct $name;
    };
    (@struct $(#[$doc:meta])* $name:ident { $($(#[$field_doc:meta])* $field:ident: $type:ty,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone)]
        pub struct $name { $($(#[$field_doc])* pub $field: $type,)* }
    };
}

request! {
    /// Pushes everything written so far, and waits until it is committed.
    Sync {
        /// The timeout of the sync. Without a timeout, the sync fails after 10 minutes without progress.
        timeout_ms: Option<u64>,
        /// Whether datafiles that are stored below policy count as success.
        allow_degraded: bool,
    } -> Synced;
    Answer::Synced(synced) => synced
}

request! {
    /// Drops all local datafiles and kernel pages that can be read again.
    Evict -> Evicted;
    Answer::Evicted(evicted) => evicted
}

request! {
    /// Finds out where the bytes of a file are stored.
    Info {
        /// The file, relative to the root of the mount.
        path: PathBuf,
    } -> FileInfo;
    Answer::Info(info) => info
}

request! {
    /// Makes the mount encrypt with the rotated key of a recovery kit from now on.
    UseKit {
        /// The absolute path of the kit.
        path: PathBuf,
    } -> ();
    Answer::KitInUse => ()
}

request! {
    /// Rewrites all data that is still encrypted with a former key. The answer is the number of rewritten bytes.
    Reencrypt -> u64;
    Answer::Reencrypted { bytes } => bytes
}

request! {
    /// Lists the access keys of the S3 gateways, after adding or removing one if asked to.
    AccessKeys {
        /// What to change.
        action: AccessKeyAction,
    } -> Vec<AccessKey>;
    Answer::AccessKeys { keys } => keys
}

request! {
    /// Lists the public access and the lifecycle rules that S3 gateways suspend, and confirms them if asked to.
    #[doc(hidden)]
    ConfirmGrants {
        /// What to list or confirm.
        confirmation: Confirmation,
    } -> Vec<SuspendedBucket>;
    Answer::SuspendedGrants { buckets } => buckets
}

request! {
    /// Asks for the state of the mount.
    Report -> super::Report;
    Answer::Report(report) => *report
}

request! {
    /// Scans all files, and says what the data of the volume is used for.
    Space -> SpaceReport;
    Answer::Space(report) => report
}

request! {
    /// Changes the quota of a directory if asked to. The answer is the quota that applies there, if any does.
    Quota {
        /// The directory, relative to the root of the mount.
        path: PathBuf,
        /// What to change.
        change: QuotaChange,
    } -> Option<QuotaStatus>;
    Answer::Quota { quota } => quota
}

request! {
    /// Lists the paths that have changed between two snapshots.
    Changes {
        /// The name of the first snapshot.
        from: String,
        /// The name of the second snapshot, or `None` for the present state.
        to: Option<String>,
    } -> Vec<ChangedPath>;
    Answer::Changes { changes } => changes
}

request! {
    /// Makes, lists or removes snapshots, or changes their settings.
    Snapshots {
        /// What to do.
        action: SnapshotAction,
    } -> super::Snapshots;
    Answer::Snapshots(snapshots) => snapshots
}

request! {
    /// Pushes everything, unmounts and ends the process. Fails with [`super::BUSY`] while a program uses the mount.
    Unmount {
        /// The timeout of the push, as for [`Sync`].
        timeout_ms: Option<u64>,
    } -> ();
    Answer::Unmounting => ()
}

request! {
    /// Changes limits of the mount. The answer is the state of the mount after the change.
    Limit {
        /// What to change.
        change: LimitsChange,
    } -> super::Report;
    Answer::Report(report) => *report
}

request! {
    /// Asks for the metrics of the process, in the text format of Prometheus.
    Metrics -> String;
    Answer::Metrics { text } => text
}

request! {
    /// Finds out how much of a file is on the local disk, for each of its datafiles.
    LocalParts {
        /// The file, relative to the root of the mount.
        path: PathBuf,
    } -> Vec<LocalPart>;
    Answer::LocalParts { parts } => parts
}

request! {
    /// Fetches the contents of a file or tree into the read cache. Closing the connection stops it.
    Warm {
        /// The file or directory, relative to the root of the mount.
        path: PathBuf,
    } -> Warmed;
    Answer::Warmed(warmed) => warmed
}

request! {
    /// Pins a path. The answer comes before the contents are fetched.
    Pin {
        /// The file or directory, relative to the root of the mount.
        path: PathBuf,
    } -> PinList;
    Answer::Pins(list) => list
}

request! {
    /// Removes a pin.
    Unpin {
        /// The pinned path, relative to the root of the mount.
        path: PathBuf,
    } -> PinList;
    Answer::Pins(list) => list
}

request! {
    /// Lists the pins.
    Pins -> PinList;
    Answer::Pins(list) => list
}

request! {
    /// Waits for changes below a directory, and lists their paths.
    #[doc(hidden)]
    Watch {
        /// The directory, relative to the root of the mount.
        path: PathBuf,
        /// The position of an earlier answer.
        since: Option<String>,
        /// Whether the answer waits a few seconds for a change.
        waits: bool,
    } -> super::watch::WatchedPaths;
    Answer::Watched(paths) => paths
}

request! {
    /// Saves what is left of damaged datafiles, and marks the rest as lost.
    #[doc(hidden)]
    AcceptLoss {
        /// What may be given up.
        consent: crate::session::damage::accept_loss::LossConsent,
    } -> crate::session::damage::accept_loss::AcceptedLoss;
    Answer::LossAccepted(accepted) => accepted
}

request! {
    /// Finds files by a part of their name in all snapshots. Closing the connection stops it.
    #[doc(hidden)]
    FindVersions {
        /// The part of the name, as it was typed.
        pattern: PathBuf,
        /// The maximum number of versions in the answer.
        limit: u32,
    } -> super::snapshots::FoundVersions;
    Answer::Versions(found) => found
}

request! {
    /// Asks what the removal of snapshots would free, and when.
    #[doc(hidden)]
    SnapshotRemoval {
        /// The snapshots that would be removed, or `None` for all that have no hold.
        names: Option<Vec<String>>,
    } -> super::snapshots::RemovalEffect;
    Answer::SnapshotRemoval(effect) => effect
}

request! {
    /// Lists the snapshots and their settings, without measuring sizes.
    #[doc(hidden)]
    SnapshotSettings -> super::Snapshots;
    Answer::Snapshots(snapshots) => snapshots
}
