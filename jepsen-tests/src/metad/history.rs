//! Histories: the operations of all clients with their results, as one JSON object per line that other checkers
//! can read. The example breaks each line in two.
//!
//! ```text
//! {"process":3,"type":"invoke","f":"acquire_lease","value":{"client":3,"takeover":true,"epoch":null},
//!  "key":"v1","time":1200}
//! {"process":3,"type":"ok","f":"acquire_lease","value":{"client":3,"takeover":true,"epoch":7},
//!  "key":"v1","time":5200}
//! ```
//!
//! The format follows Jepsen. A process performs one operation at a time. `ok` took effect; `fail` certainly
//! did not (`error` says why); `unknown` may have taken effect or may still do so (Jepsen's `info`), and its
//! process is never used again. A completion repeats the operation with its result filled in. `key` is the
//! volume; keys are independent of each other. `time` is in nanoseconds since the start. Lines are in the order
//! in which events were observed.

use qsfs_proto::api::MetadError;
use serde::{Deserialize, Serialize};
use std::io::{self, BufRead, Write};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

#[doc(hidden)]
pub use crate::compat::metad_history::*;

/// Kind of an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    /// The operation was invoked.
    Invoke,
    /// The operation took effect.
    Ok,
    /// The operation had no effect and will have none.
    Fail,
    /// The operation may have taken effect, or may still do so.
    Unknown,
}

/// A datafile in a commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Datafile {
    /// Id within the volume.
    pub id: u64,
    /// Number of the encoding attempt, which its salt encodes; unique in the history.
    pub attempt: u64,
    /// Whether it belongs to the stream `meta`.
    pub meta: bool,
}

/// Head of a volume in a history.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct HeadSeen {
    /// Newest meta datafile.
    pub datafile: u64,
    /// First datafile that recovery reads.
    pub recover_from: u64,
}

/// Result of reading a volume.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct VolumeSeen {
    /// Epoch of the newest writer.
    pub epoch: u64,
    /// Whether there is a lease that was not released; it may have expired.
    pub held: bool,
    /// Head of the volume.
    pub head: HeadSeen,
    /// Quota in bytes, which the workload uses as a register.
    pub quota_bytes: u64,
}

/// A record in a listing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RecordSeen {
    /// Datafile.
    pub datafile: u64,
    /// Number of the encoding attempt.
    pub attempt: u64,
    /// Version of the record.
    pub version: u64,
}

/// An operation on a volume. `Option` fields are filled in by the result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "f", content = "value", rename_all = "snake_case")]
pub enum Operation {
    /// Create the volume.
    CreateVolume {
        /// Initial quota.
        quota_bytes: u64,
    },
    /// Delete the volume.
    DeleteVolume,
    /// Change the quota.
    SetQuota {
        /// New value.
        bytes: u64,
    },
    /// Become the writer.
    AcquireLease {
        /// Client that acquires the lease.
        client: u64,
        /// Whether to take the lease from a current holder.
        takeover: bool,
        /// Granted epoch.
        epoch: Option<u64>,
    },
    /// Renew the lease.
    RenewLease {
        /// Epoch held.
        epoch: u64,
    },
    /// Release the lease.
    ReleaseLease {
        /// Epoch held.
        epoch: u64,
    },
    /// Add records, and optionally move the head.
    CommitDatafiles {
        /// Epoch held.
        epoch: u64,
        /// Records.
        datafiles: Vec<Datafile>,
        /// New head.
        head: Option<HeadSeen>,
    },
    /// Release datafiles.
    ReleaseDatafiles {
        /// Epoch held.
        epoch: u64,
        /// Ids of the datafiles.
        datafiles: Vec<u64>,
    },
    /// Compare-and-swap of one shard's backend.
    SwapShard {
        /// Datafile.
        datafile: u64,
        /// Shard.
        shard: u32,
        /// Old backend.
        from: u64,
        /// New backend.
        to: u64,
        /// Expected version of the record.
        version: u64,
        /// Version after the swap.
        swapped: Option<u64>,
    },
    /// Report a damaged shard. If the shard is still there, this creates a new version of the record.
    ReportShard {
        /// Datafile.
        datafile: u64,
        /// Shard.
        shard: u32,
        /// Backend that held it.
        backend: u64,
    },
    /// Read the volume from any node, without consensus.
    StaleRead {
        /// Result.
        seen: Option<VolumeSeen>,
        /// Maximum age in milliseconds, if the node knows it.
        age_ms: Option<u64>,
    },
    /// Read the volume.
    ReadVolume {
        /// Result.
        seen: Option<VolumeSeen>,
    },
    /// List all records of the volume in one page.
    ListRecords {
        /// Result, sorted by datafile.
        seen: Option<Vec<RecordSeen>>,
    },
}

impl Operation {
    /// Whether the operation changes nothing.
    pub fn is_read(&self) -> bool {
        matches!(
            self,
            Self::ReadVolume { .. } | Self::ListRecords { .. } | Self::StaleRead { .. }
        )
    }

    /// Epoch under which the operation is performed, if only a writer may perform it.
    pub fn claimed_epoch(&self) -> Option<u64> {
        match self {
            Self::RenewLease { epoch }
            | Self::ReleaseLease { epoch }
            | Self::CommitDatafiles { epoch, .. }
            | Self::ReleaseDatafiles { epoch, .. } => Some(*epoch),
            _ => None,
        }
    }
}

/// Reason of a failure, which certainly had no effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// The epoch is not that of the current writer.
    Fenced,
    /// Another client holds a valid lease.
    Held,
    /// The volume does not exist.
    NoSuchVolume,
    /// The record has another version.
    VersionConflict,
    /// Refused for another reason.
    Refused,
    /// The request was never executed: no quorum, or no node was reached.
    NotDone,
}

/// A failure as the client received it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// Reason of the failure.
    pub reason: Reason,
    /// Current epoch or version, if the error contains it.
    pub current: Option<u64>,
    /// Error message.
    pub text: String,
}

/// One event, which is one line of a history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Process, which performs one operation at a time.
    pub process: u64,
    /// Kind of the event.
    #[serde(rename = "type")]
    pub kind: EventKind,
    /// Operation, stored as `f` and `value`.
    #[serde(flatten)]
    pub operation: Operation,
    /// Volume.
    pub key: String,
    /// Time in nanoseconds since the start.
    pub time: u64,
    /// Error of a failed or unknown operation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<Failure>,
    /// Name of a request that may be repeated. Events with the same name belong to one request, which must take
    /// effect at most once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<String>,
}

/// Whether an error means `Fail` or `Unknown`, and the failure to record.
pub fn failure_of(error: &MetadError) -> (EventKind, Failure) {
    let (kind, reason, current) = match error {
        MetadError::Fenced { current } => (EventKind::Fail, Reason::Fenced, Some(current.0)),
        MetadError::Held { epoch, .. } => (EventKind::Fail, Reason::Held, Some(epoch.0)),
        MetadError::NoSuchVolume(_) => (EventKind::Fail, Reason::NoSuchVolume, None),
        MetadError::VersionConflict { current } => {
            (EventKind::Fail, Reason::VersionConflict, Some(*current))
        }
        MetadError::NoQuorum(_) | MetadError::Unreachable(_) | MetadError::Busy(_) => {
            (EventKind::Fail, Reason::NotDone, None)
        }
        MetadError::Unknown(_) => (EventKind::Unknown, Reason::NotDone, None),
        MetadError::PolicyUnmet(_)
        | MetadError::NotFound(_)
        | MetadError::Exists(_)
        | MetadError::Denied(_)
        | MetadError::Token(_)
        | MetadError::TooOld { .. }
        | MetadError::Invalid(_) => (EventKind::Fail, Reason::Refused, None),
    };
    let text = error.to_string();
    let failure = Failure {
        reason,
        current,
        text,
    };
    (kind, failure)
}

/// Returns the time in nanoseconds since the start of the history, real or simulated.
pub type Clock = Arc<dyn Fn() -> u64 + Send + Sync>;

/// Records events in the order in which they happen. Clones share one history.
#[derive(Clone)]
pub struct Recorder {
    clock: Clock,
    shared: Arc<Mutex<Recorded>>,
}

#[derive(Default)]
struct Recorded {
    events: Vec<Event>,
    processes: u64,
    file: Option<Box<dyn Write + Send>>,
    /// First write error of the file, returned by [`Recorder::finish`].
    failed: Option<io::Error>,
}

impl Recorded {
    fn push(&mut self, event: Event) {
        if let Some(file) = &mut self.file
            && self.failed.is_none()
            && let Err(error) = write_line(file, &event)
        {
            self.failed = Some(error);
        }
        self.events.push(event);
    }
}

impl Recorder {
    /// Records in memory.
    pub fn new(clock: Clock) -> Self {
        Self {
            clock,
            shared: Arc::default(),
        }
    }

    /// Records in memory, and writes each event to `file` immediately.
    pub fn to_file(clock: Clock, file: impl Write + Send + 'static) -> Self {
        let recorder = Self::new(clock);
        recorder.lock().file = Some(Box::new(file));
        recorder
    }

    /// Creates a new process.
    pub fn process(&self) -> Process {
        let mut recorded = self.lock();
        let id = recorded.processes;
        recorded.processes += 1;
        Process {
            recorder: self.clone(),
            id,
        }
    }

    /// All events recorded so far.
    pub fn events(&self) -> Vec<Event> {
        self.lock().events.clone()
    }

    /// Flushes the file and returns all events.
    pub fn finish(&self) -> io::Result<Vec<Event>> {
        let mut recorded = self.lock();
        if let Some(error) = recorded.failed.take() {
            return Err(error);
        }
        if let Some(file) = &mut recorded.file {
            file.flush()?;
        }
        Ok(recorded.events.clone())
    }

    fn lock(&self) -> MutexGuard<'_, Recorded> {
        // A panic under the lock cannot leave inconsistent data.
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A process of the history. After an unknown outcome, it gets a new number, as histories require.
pub struct Process {
    recorder: Recorder,
    id: u64,
}

impl Process {
    /// Current number.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Records an invocation. It must be completed by [`OpenCall::end`]; a call that is dropped has an unknown
    /// outcome.
    pub fn invoke(&mut self, key: &str, operation: Operation) -> OpenCall<'_> {
        self.invoke_as(key, operation, None)
    }

    /// Like [`Self::invoke`], for a named request that may be repeated.
    pub fn invoke_as(
        &mut self,
        key: &str,
        operation: Operation,
        request: Option<String>,
    ) -> OpenCall<'_> {
        let event = Event {
            process: self.id,
            kind: EventKind::Invoke,
            operation,
            key: key.to_owned(),
            time: (self.recorder.clock)(),
            error: None,
            request,
        };
        self.recorder.lock().push(event.clone());
        OpenCall {
            process: self,
            event,
            ended: false,
        }
    }
}

/// A call without a completion.
pub struct OpenCall<'a> {
    process: &'a mut Process,
    event: Event,
    ended: bool,
}

impl OpenCall<'_> {
    /// Records the completion: the operation with its result, or the error.
    pub fn end(mut self, result: Result<Operation, &MetadError>) -> EventKind {
        let (kind, operation, error) = match result {
            Ok(operation) => (EventKind::Ok, operation, None),
            Err(error) => {
                let (kind, failure) = failure_of(error);
                // A read has no effect, so a lost answer counts as a failure.
                let read = self.event.operation.is_read();
                let kind = if read { EventKind::Fail } else { kind };
                (kind, self.event.operation.clone(), Some(failure))
            }
        };
        let event = Event {
            kind,
            operation,
            error,
            time: (self.process.recorder.clock)(),
            ..self.event.clone()
        };
        self.process.recorder.lock().push(event);
        self.ended = true;
        if kind == EventKind::Unknown {
            self.process.id = self.process.recorder.process().id;
        }
        kind
    }
}

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        if !self.ended {
            self.process.id = self.process.recorder.process().id;
        }
    }
}

/// Writes an event as one line.
pub fn write_line(file: &mut impl Write, event: &Event) -> io::Result<()> {
    let mut line = serde_json::to_vec(event)?;
    line.push(b'\n');
    file.write_all(&line)
}

/// Reads events from lines.
pub fn read_lines(file: impl BufRead) -> io::Result<Vec<Event>> {
    let mut events = Vec::new();
    for (number, line) in (1..).zip(file.lines()) {
        let line = line?;
        if line.trim().is_empty() {
            continue;
        }
        let event = serde_json::from_str(&line).map_err(|error| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("line {number}: {error}"),
            )
        })?;
        events.push(event);
    }
    Ok(events)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]
    use super::*;
    use std::sync::atomic::{AtomicU64, Ordering};

    fn clock() -> Clock {
        let now = AtomicU64::new(0);
        Arc::new(move || now.fetch_add(10, Ordering::Relaxed))
    }

    #[test]
    fn written_lines_are_read_back_and_have_the_documented_form() {
        let recorder = Recorder::new(clock());
        let mut process = recorder.process();
        let ask = |epoch| Operation::AcquireLease {
            client: 3,
            takeover: true,
            epoch,
        };
        process.invoke("v1", ask(None)).end(Ok(ask(Some(7))));
        let fenced = MetadError::Fenced {
            current: qsfs_zstor::id::Epoch(8),
        };
        let commit = Operation::CommitDatafiles {
            epoch: 7,
            datafiles: vec![Datafile {
                id: 1,
                attempt: 2,
                meta: true,
            }],
            head: Some(HeadSeen::default()),
        };
        process.invoke("v1", commit).end(Err(&fenced));
        process
            .invoke("v2", Operation::DeleteVolume)
            .end(Ok(Operation::DeleteVolume));
        let events = recorder.finish().unwrap();
        let mut file = Vec::new();
        for event in &events {
            write_line(&mut file, event).unwrap();
        }
        assert_eq!(read_lines(file.as_slice()).unwrap(), events);
        let text = String::from_utf8(file).unwrap();
        assert_eq!(
            text.lines().next().unwrap(),
            concat!(
                r#"{"process":0,"type":"invoke","f":"acquire_lease","#,
                r#""value":{"client":3,"takeover":true,"epoch":null},"key":"v1","time":0}"#
            )
        );
    }

    #[test]
    fn an_unknown_outcome_ends_the_process() {
        let recorder = Recorder::new(clock());
        let mut process = recorder.process();
        let unknown = MetadError::Unknown("lost".into());
        let kind = process
            .invoke("v", Operation::RenewLease { epoch: 1 })
            .end(Err(&unknown));
        assert_eq!((kind, process.id()), (EventKind::Unknown, 1));
        drop(process.invoke("v", Operation::RenewLease { epoch: 1 }));
        assert_eq!(process.id(), 2);
        // A read without an answer has no effect that anybody could see later.
        let kind = process
            .invoke("v", Operation::ReadVolume { seen: None })
            .end(Err(&unknown));
        assert_eq!((kind, process.id()), (EventKind::Fail, 2));
    }

    #[test]
    fn an_invalid_line_is_reported_with_its_number() {
        let error = read_lines("\n{\"process\":1}\n".as_bytes()).unwrap_err();
        assert!(error.to_string().contains("line 2"), "{error}");
    }
}
