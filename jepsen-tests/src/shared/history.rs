//! What programs on shared mounts have called, what they were answered, and which machines had faults.
//!
//! Events are ordered by *ticks* of one counter. A call gets a tick before it starts and another after it has returned,
//! so a call that ended at a lower tick than another began really came first.

use parking_lot::Mutex;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Number of names in each directory of the workload.
pub(super) const NAMES: usize = 4;

/// A call on one directory. Names are numbers below [`NAMES`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NameCall {
    /// `open` with `O_CREAT | O_EXCL`.
    Create(usize),
    Mkdir(usize),
    Rmdir(usize),
    Unlink(usize),
    /// `lstat`.
    Lookup(usize),
    /// A lookup that keeps the inode for a following [`Self::Link`].
    Resolve(usize),
    /// The second half of `link`, which is not atomic on a local filesystem either: `inode` was found at `from`.
    Link {
        from: usize,
        inode: u64,
        to: usize,
    },
    Rename {
        from: usize,
        to: usize,
        replace: bool,
    },
}

/// What a program does. The first member numbers the directory or file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MountOperation {
    Name(usize, NameCall),
    /// Opens a file, locks it, and reads its record.
    Lock {
        file: usize,
        exclusive: bool,
        wait: bool,
    },
    /// Overwrites the record of the locked file if there is a new one, unlocks the file, and closes it.
    Unlock {
        file: usize,
        write: Option<u64>,
    },
    /// Opens a log with `O_APPEND`, writes the record with this number, and closes the log.
    Append(usize, u64),
    /// Opens a log and reads all of it.
    ReadLog(usize),
    /// Opens a file, overwrites it with the record of this number, and closes it.
    Write(usize, u64),
    /// Opens a file and reads all of it.
    Read(usize),
}

/// The answer to a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum MountAnswer {
    Done,
    /// The name is the file with this inode number.
    File(u64),
    Directory,
    /// The numbers of the records that were read, and how many bytes after them are no valid record.
    Records {
        numbers: Vec<u64>,
        torn_bytes: usize,
    },
    /// An errno. The checker decides whether it is a refusal or a failure.
    Error(i32),
}

/// A call with its answer.
#[derive(Debug, Clone)]
pub(super) struct MountCall {
    /// A machine that was killed comes back with a new number.
    pub(super) machine: usize,
    /// Unique among all machines. A program makes one call at a time.
    pub(super) program: usize,
    pub(super) operation: MountOperation,
    pub(super) asked: usize,
    /// `usize::MAX` until the call returns.
    pub(super) ended: usize,
    pub(super) answer: Option<MountAnswer>,
    /// Time from the start of the history to the invocation and to the answer, for people.
    pub(super) times: [Duration; 2],
}

impl MountCall {
    /// The answer, unless the outcome is unknown.
    pub(super) fn known(&self) -> Option<&MountAnswer> {
        self.answer.as_ref().filter(|answer| match answer {
            MountAnswer::Error(errno) => self.may_be_refused_with(*errno),
            _ => true,
        })
    }

    fn may_be_refused_with(&self, errno: i32) -> bool {
        match self.operation {
            MountOperation::Name(..) => {
                [libc::ENOENT, libc::EEXIST, libc::EISDIR, libc::ENOTDIR].contains(&errno)
            }
            MountOperation::Lock { wait, .. } => !wait && errno == libc::EAGAIN,
            _ => false,
        }
    }

    /// Whether this call was known to be complete when the other one began.
    pub(super) fn precedes(&self, other: &Self) -> bool {
        self.known().is_some() && self.ended < other.asked
    }

    /// Whether both calls were under way at some time. A call with an unknown outcome never ends.
    pub(super) fn overlaps(&self, other: &Self) -> bool {
        !self.precedes(other) && !other.precedes(self)
    }
}

impl fmt::Display for MountCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [from, to] = self.times.map(|time| time.as_secs_f64());
        write!(
            f,
            "{from:.4}..{to:.4} s, machine {}, program {}: {:?} -> ",
            self.machine, self.program, self.operation
        )?;
        match &self.answer {
            None => write!(f, "no answer"),
            Some(MountAnswer::Error(errno)) => {
                write!(f, "{:?}", nix::errno::Errno::from_raw(*errno))
            }
            Some(MountAnswer::Records {
                numbers,
                torn_bytes,
            }) => {
                let last = &numbers[numbers.len().saturating_sub(8)..];
                write!(
                    f,
                    "{} records that end with {last:?}, and {torn_bytes} torn bytes",
                    numbers.len()
                )
            }
            Some(answer) => write!(f, "{answer:?}"),
        }
    }
}

/// A time in which the calls of a machine may fail, and its locks may end.
#[derive(Debug, Clone, Copy)]
pub(super) struct MachineFault {
    pub(super) machine: usize,
    /// Calls on a killed machine may fail with any errno, others only with EIO.
    pub(super) killed: bool,
    pub(super) began: usize,
    /// `usize::MAX` until the machine works again.
    pub(super) ended: usize,
}

/// All calls in the order of their invocation, and all faults.
#[derive(Debug, Clone, Default)]
pub(super) struct MountHistory {
    pub(super) calls: Vec<MountCall>,
    pub(super) faults: Vec<MachineFault>,
    /// Whether the calls went through a kernel, which looks names up before it asks for a change.
    pub(super) through_kernel: bool,
    /// What the test did and when, for people.
    pub(super) notes: Vec<String>,
    ticks: usize,
}

impl MountHistory {
    fn tick(&mut self) -> usize {
        self.ticks += 1;
        self.ticks
    }

    /// The faults of a machine between two ticks.
    pub(super) fn faults_between(
        &self,
        machine: usize,
        from: usize,
        to: usize,
    ) -> impl Iterator<Item = &MachineFault> {
        let faults = self.faults.iter();
        faults
            .filter(move |fault| fault.machine == machine && fault.began < to && from < fault.ended)
    }
}

/// Writes one history for many programs.
#[derive(Clone)]
pub(super) struct MountRecorder {
    history: Arc<Mutex<MountHistory>>,
    /// Returns the time since the start of the history.
    clock: Arc<dyn Fn() -> Duration + Send + Sync>,
}

impl MountRecorder {
    pub(super) fn new(through_kernel: bool) -> Self {
        let begun = Instant::now();
        Self::with_clock(through_kernel, move || begun.elapsed())
    }

    pub(super) fn with_clock(
        through_kernel: bool,
        clock: impl Fn() -> Duration + Send + Sync + 'static,
    ) -> Self {
        let history = MountHistory {
            through_kernel,
            ..MountHistory::default()
        };
        Self {
            history: Arc::new(Mutex::new(history)),
            clock: Arc::new(clock),
        }
    }

    /// Notes that a call begins, and returns its index.
    pub(super) fn ask(&self, machine: usize, program: usize, operation: MountOperation) -> usize {
        let mut history = self.history.lock();
        let asked = history.tick();
        let times = [(self.clock)(); 2];
        history.calls.push(MountCall {
            machine,
            program,
            operation,
            asked,
            ended: usize::MAX,
            answer: None,
            times,
        });
        history.calls.len() - 1
    }

    pub(super) fn answer(&self, index: usize, answer: MountAnswer) {
        let mut history = self.history.lock();
        let ended = history.tick();
        let call = &mut history.calls[index];
        call.ended = ended;
        call.answer = Some(answer);
        call.times[1] = (self.clock)();
    }

    pub(super) fn note(&self, text: &str) {
        let note = format!("{:.4} s: {text}", (self.clock)().as_secs_f64());
        tracing::info!("{note}");
        self.history.lock().notes.push(note);
    }

    /// Must be called before the fault is injected.
    pub(super) fn begin_fault(&self, machine: usize, killed: bool) {
        let mut history = self.history.lock();
        let began = history.tick();
        history.faults.push(MachineFault {
            machine,
            killed,
            began,
            ended: usize::MAX,
        });
    }

    /// Notes that a machine has been seen to work again.
    pub(super) fn end_fault(&self, machine: usize) {
        let mut history = self.history.lock();
        let now = history.tick();
        for fault in history
            .faults
            .iter_mut()
            .filter(|fault| fault.machine == machine)
        {
            fault.ended = fault.ended.min(now);
        }
    }

    /// Number of calls so far, which is also the index of the next one.
    pub(super) fn len(&self) -> usize {
        self.history.lock().calls.len()
    }

    /// Number of calls from this index on that a machine has answered.
    pub(super) fn answered_since(&self, index: usize, machine: usize) -> usize {
        let history = self.history.lock();
        let calls = history.calls[index..].iter();
        calls
            .filter(|call| call.machine == machine && call.known().is_some())
            .count()
    }

    /// The calls that still wait on machines that were not killed, one in a line.
    pub(super) fn unanswered(&self) -> String {
        let history = self.history.lock();
        let is_dead = |machine| {
            history
                .faults
                .iter()
                .any(|fault| fault.machine == machine && fault.killed)
        };
        let waiting = history
            .calls
            .iter()
            .filter(|call| call.answer.is_none() && !is_dead(call.machine));
        waiting.map(|call| format!("\n  {call}")).collect()
    }

    pub(super) fn history(&self) -> MountHistory {
        self.history.lock().clone()
    }
}
