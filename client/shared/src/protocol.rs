//! The messages between a mount and the leader. A change of their encoding needs a new `LINK_VERSION`. A new
//! request does not, if its sender copes with a leader that ends the link instead of answering.
//! Messages that version 0.7.0 lacks are sent only when no mount of that version runs. Those that version 0.8.0 lacks
//! are sent only to a side that has shown that it knows them; see [`KNOWS_QUESTIONS`].
//!
//! A *link* consists of one connection for each [`Lane`]. It ends as soon as one of them fails, and the mount
//! then repeats its unanswered requests on a new link.

use crate::change::Change;
use crate::host::Lane;
use crate::locks::FileLock;
use bytes::Bytes;
use qsfs_fs::filesystem::WriteRange;
use qsfs_fs::namespace::{Action, Attributes, Ino, MountId, Time};
use qsfs_zstor::id::{ClientId, DatafileId};
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::time::Duration;

/// The greatest number of bytes in one upload: a complete batch of writes.
pub(crate) const UPLOAD_BYTES_MAX: usize = 17 << 20;
/// The greatest number of written bytes that a call carries on the control connection.
const CONTROL_BYTES_MAX: usize = 16 << 10;
/// The usual length of a queued operation without its data.
const QUEUED_OPERATION_BYTES: usize = 50;
/// An idle bulk connection carries a message this often, so that the leader notices when it fails.
pub(crate) const BULK_KEEPALIVE: Duration = Duration::from_secs(3);
/// The greatest number of bytes in one read from the leader.
pub(crate) const READ_BYTES_MAX: u32 = 2 << 20;

/// The result of [`Request::Settle`] from a leader that knows [`Request::AskOwner`] and [`Call::Free`]. Older leaders
/// answer 0. The mount then sends [`ToLeader::KnowsQuestions`].
pub(crate) const KNOWS_QUESTIONS: u64 = 1;
/// The same from a leader that also knows [`Request::Delegation`], which version 0.9.0 lacks.
pub(crate) const KNOWS_DELEGATIONS: u64 = 2;
/// The same from a leader that also knows [`Call::QueuedWithMarks`], which version 0.10.0 lacks.
pub(crate) const KNOWS_MARKS: u64 = 3;

/// What a mount sends.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ToLeader {
    /// The first message of the control connection.
    Hello(Hello),
    /// The first message of the bulk connection, which belongs to the link with this number.
    Attach(MountId, u64),
    /// Asks for a read lease.
    Ping(OpenOrphans),
    /// Shows that the bulk connection works.
    KeepAlive,
    /// The mount knows of all operations up to this one.
    Received(u64),
    /// More data for the next [`Request::Stage`].
    Upload(Bytes),
    /// A request with a number that is unique within the link. It gets one answer.
    Request(u64, Request),
    /// Ends the wait for a lock, or drops staged data. The number is that of the request.
    Cancel(u64),
    /// The mount has noted this grant, and would reclaim the lock on its next link.
    Holds(FileLock),
    Offer(LeadOffer),
    /// The mount answers [`ToMount::Question`].
    KnowsQuestions,
    /// The answer to the question with this number.
    OwnerAnswer(u64, OwnerAnswer),
    /// The mount answers [`ToMount::Delegate`].
    KnowsDelegations,
    /// The answer to the request with this number. It is `None` if programs work in the tree.
    Delegation(u64, Option<Delegation>),
}

/// The promise of an owner not to change a tree for a moment, so that a reader may trust its own replica.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Delegation {
    /// For how long the promise holds, from the request on.
    pub(crate) time: Duration,
    /// The replica must have the queue up to this position.
    pub(crate) position: u64,
    /// The inodes that later operations of the queue may change. The reader must still ask about them.
    pub(crate) queued: Vec<Range<u64>>,
}

/// Asks the owner of a tree what it has queued for an inode, or for a name in that inode.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct OwnerQuestion {
    pub(crate) ino: Ino,
    pub(crate) name: Option<Vec<u8>>,
}

/// Each position is that of the last queued operation on something, or 0 if all such operations are settled.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct OwnerAnswer {
    /// For the name if there is one, and otherwise for the inode and its entries.
    pub(crate) position: u64,
    /// For the whole tree.
    pub(crate) tree_position: u64,
    /// The file that has the name, or else the inode, as the programs of the owner see it.
    pub(crate) attributes: Option<Attributes>,
    /// Whether the queue cannot be sent, so that it is of no use to wait.
    pub(crate) is_blocked: bool,
}

/// How well a mount would serve as the leader.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LeadOffer {
    #[default]
    Unmeasured,
    /// The mount can send this many bytes per second to other locations.
    Uplink(u64),
    Never,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Hello {
    pub(crate) mount: MountId,
    /// The id under which the mount would hold the lease.
    pub(crate) holder: ClientId,
    pub(crate) host_name: String,
    /// The value of the last [`Welcome`], or 0.
    pub(crate) joined_at: u64,
    /// The last operation in the replica of the mount.
    pub(crate) applied: u64,
    /// The locks that the mount has been granted. They replace those that the leader knows.
    pub(crate) locks: Vec<FileLock>,
}

/// Tells the leader which files without a name it must keep.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct OpenOrphans {
    /// The list is complete for files that lost their name up to this operation.
    pub(crate) up_to: u64,
    pub(crate) files: Vec<Ino>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Request {
    /// A change that must take effect once. Slot and number are those of [`qsfs_fs::namespace::CallId`].
    Call {
        slot: u8,
        number: u64,
        call: Call,
    },
    /// Stages the uploaded data as parts of these lengths. The answer comes when the data is pushed.
    Stage(Vec<u32>),
    /// Reads bytes that may not be committed yet.
    Read {
        datafile: DatafileId,
        offset: u64,
        bytes: u32,
    },
    Lock(FileLock, LockMode),
    Unlock(FileLock),
    /// Asks for the operations so far to be settled at once.
    Settle,
    Command(Bytes),
    /// The mount ends, and has given up its read lease.
    Leave,
    /// The process of the mount is replaced. The mount has given up its read lease, and keeps its locks.
    Pause,
    /// As [`Self::Call`], for a change that must follow operations in the queue of the mount.
    CallBehind {
        slot: u8,
        number: u64,
        call: Call,
        order: QueueOrder,
    },
    /// Asks the owners to give up these trees. The answer is [`Answer::Owned`] if that takes more than a moment.
    Recall(Vec<Ino>, ExpiredOwner),
    /// Passes a question to the owner of a tree. The answer is [`Answer::Done`] if no living mount owns it any more.
    AskOwner(OwnerQuestion),
    /// Asks the owner of the tree with this root for a delegation of at most this time.
    Delegation(Ino, Duration),
}

/// What a recall does with the tree of a mount that has expired.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ExpiredOwner {
    KeepsTree,
    LosesTree,
}

/// What must happen before a call is carried out.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct QueueOrder {
    /// The queue is carried out up to this position.
    pub(crate) position: u64,
    /// Then the mount gives up these trees.
    pub(crate) released: Vec<Ino>,
}

impl Request {
    /// Returns the connection on which the request is sent.
    pub(crate) fn lane(&self) -> Lane {
        let bytes = match self {
            Self::Stage(_) | Self::Read { .. } => return Lane::Bulk,
            Self::Call { call, .. } | Self::CallBehind { call, .. } => call.bulk_bytes(),
            _ => 0,
        };
        if bytes > CONTROL_BYTES_MAX {
            Lane::Bulk
        } else {
            Lane::Control
        }
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Call {
    Change {
        change: Change,
        uid: u32,
        gid: u32,
    },
    Write(Write),
    /// As [`Self::Change`], and the mount asks to own the inode that the change creates.
    CreateTree {
        change: Change,
        uid: u32,
        gid: u32,
    },
    /// Asks for more inode numbers for a tree.
    Reserve {
        root: Ino,
        inodes: u32,
    },
    /// Its slot and number mean nothing, because each operation has a position.
    Queued(QueuedOperations),
    /// Only the [`QueueOrder`] of the request matters.
    Nothing,
    /// Frees the bytes of a file in a tree of the mount. The removal of the file waits in a queue that needs the space.
    Free {
        root: Ino,
        ino: Ino,
    },
    /// As [`Self::Queued`], and the leader marks the inodes that are not complete yet. There may be no operations.
    QueuedWithMarks(QueuedOperations, Unsent),
}

/// What the operations behind those of a call are going to fill.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Unsent {
    /// The position of the newest operation in the queue.
    pub(crate) end: u64,
    /// The time of the oldest operation in the queue. An inode that has changed later was changed by somebody else.
    pub(crate) since: Time,
    /// All such inodes that the call creates or fills, and the others that the leader has not heard of yet.
    pub(crate) inodes: Vec<Ino>,
}

impl Call {
    /// Returns about how many bytes the call carries besides names and attributes.
    fn bulk_bytes(&self) -> usize {
        let inline = |data: &WriteData| match data {
            WriteData::Inline(data) => data.len(),
            WriteData::Staged(_) => 0,
        };
        match self {
            Self::Write(write) => inline(&write.data),
            Self::Change { change, .. } => change.content_bytes(),
            Self::Queued(queued) | Self::QueuedWithMarks(queued, _) => {
                inline(&queued.data) + queued.operations.len() * QUEUED_OPERATION_BYTES
            }
            Self::CreateTree { .. } | Self::Reserve { .. } | Self::Nothing | Self::Free { .. } => 0,
        }
    }
}

/// Operations in trees that the mount owns, which programs have been told of already.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct QueuedOperations {
    /// The position of the operation before the first.
    pub(crate) after: u64,
    pub(crate) operations: Vec<QueuedOperation>,
    /// One part for each operation that writes.
    pub(crate) data: WriteData,
    /// The number of staged parts that belong to earlier calls.
    pub(crate) skipped_parts: usize,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct QueuedOperation {
    pub(crate) position: u64,
    pub(crate) root: Ino,
    pub(crate) time: Time,
    /// None at all if the operation is stranded. Only the first can be a write, which gets its extents from the leader.
    pub(crate) actions: Vec<Action>,
    /// The length of the write, or 0.
    pub(crate) bytes: u32,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Write {
    pub(crate) ino: Ino,
    pub(crate) ranges: Vec<WriteRange>,
    pub(crate) data: WriteData,
    pub(crate) clear_privileges: bool,
    /// When the program wrote the last range. The program may have seen this as the modification time.
    pub(crate) written_at: Time,
}

/// The bytes of all ranges of a write, one range after the other.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum WriteData {
    Inline(Bytes),
    /// The data of the [`Request::Stage`] with this number.
    Staged(u64),
}

/// What happens if another program holds a conflicting lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LockMode {
    Wait,
    Try,
    /// The lock is not taken in any case.
    Test,
}

/// What the leader sends. Before each message on the control connection, it sends the records that it has.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ToMount {
    Welcome(Welcome),
    Refused(Refusal),
    /// The records from this operation on. They may be lost until they are settled. If operations before them are left
    /// out, the mount gets those from the tail.
    Records(u64, Vec<Bytes>),
    /// All operations up to this one are settled.
    Settled(u64),
    /// Grants a read lease, which began when the ping was sent.
    Pong(Duration),
    /// The answer to the request with this number.
    Reply(u64, Reply),
    /// Another mount waits for the tree with this root.
    Recall(Ino),
    /// Another mount wants to read in a tree of this mount. The number identifies the question.
    Question(u64, OwnerQuestion),
    /// Passes [`Request::Delegation`] on. The number identifies the request.
    Delegate(u64, Ino, Duration),
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Welcome {
    /// The number of the link.
    pub(crate) link: u64,
    /// The last operation of the leader.
    pub(crate) sequence: u64,
    pub(crate) joined_at: u64,
    pub(crate) keeps_locks: bool,
    /// Whether the journal still has the results of the mount's earlier calls.
    pub(crate) keeps_results: bool,
    /// The lifetime of the volume's lease.
    pub(crate) ttl: Duration,
}

/// Why the leader does not admit a mount.
#[derive(Debug, Clone, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum Refusal {
    #[error(
        "the volume has {} shared mounts already, which is the limit; unmount one of them",
        crate::MOUNTS_MAX
    )]
    Full,
    #[error(
        "this mount shows changes that the volume does not have; unmount it and mount it again"
    )]
    Diverged,
    #[error("the leading mount cannot admit this mount now: {0}")]
    NotNow(String),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Reply {
    /// The answer holds once this operation is settled.
    pub(crate) sequence: u64,
    pub(crate) answer: Answer,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Answer {
    /// The request has succeeded, with the result that the journal records for a call.
    Done(u64),
    /// The request has failed. Space may be freed within `patience`, so the mount tries again for that long.
    Failed {
        errno: i32,
        patience: Duration,
    },
    /// The leader cannot decide now. The mount asks again.
    Again,
    /// The bytes of a read, or the output of a command.
    Data(Bytes),
    /// The bytes of a read must be fetched from the backends.
    Committed,
    Granted(FileLock),
    /// This lock stands in the way. Its process id is 0 if it belongs to another mount.
    Conflict(FileLock),
    /// The mount on the machine with this name must give up the tree with this root first.
    Owned(Ino, String),
    /// The queued operations in the tree with this root, or else in all trees, can never be carried out.
    Lost(Option<Ino>),
    /// What the owner on the machine with this name has answered.
    Owner(Box<OwnerAnswer>, String),
    Delegation(Delegation),
}

impl Answer {
    pub(crate) const fn failed(errno: i32) -> Self {
        Self::Failed {
            errno,
            patience: Duration::ZERO,
        }
    }
}
