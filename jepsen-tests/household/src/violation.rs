//! The ways in which a household can break a promise.

/// What the simulation has found.
#[derive(Debug, thiserror::Error)]
pub enum Violation {
    /// A confirmed file is gone, although the owner has followed all advice.
    #[error("{place} lacks the confirmed files {names:?}")]
    Lost {
        /// The mount or extraction.
        place: String,
        /// The missing files.
        names: Vec<String>,
    },
    /// A file has bytes that nobody has written.
    #[error("{place} gives wrong bytes for {name}")]
    WrongBytes {
        /// The mount, export or extraction.
        place: String,
        /// The file.
        name: String,
    },
    /// The disks give less than the status says.
    #[error(
        "the status promises files that the disks without {without} do not give: {names:?}\n{output}"
    )]
    BrokenPromise {
        /// The location or disk that was left out.
        without: String,
        /// The missing files.
        names: Vec<String>,
        /// What the status and the extraction have printed.
        output: String,
    },
    /// The advice has not led to "ok".
    #[error("the advice does not lead to \"ok\":\n{0}")]
    NeverOk(String),
    /// A command has failed that the manual or the status gives for this situation.
    #[error("`qsfs {line}` has failed on {machine}:\n{output}")]
    Refused {
        /// Where it has run.
        machine: String,
        /// Its arguments.
        line: String,
        /// What it has printed.
        output: String,
    },
    /// Something has not happened within its time.
    #[error("waited in vain for {0}")]
    Overdue(String),
    /// Something that a scripted life demands does not hold.
    #[error("it is not true that {0}")]
    Untrue(String),
    /// A process has panicked.
    #[error("a process on {machine} has panicked: {message}")]
    Panic {
        /// Where it has run.
        machine: String,
        /// The lines of its log.
        message: String,
    },
}

/// The result of a step that the simulation judges.
pub(crate) type Verdict<T = ()> = Result<T, Violation>;

/// Demands that a sentence is true.
pub(crate) fn ensure(holds: bool, sentence: &str) -> Verdict {
    holds
        .then_some(())
        .ok_or_else(|| Violation::Untrue(sentence.to_owned()))
}
