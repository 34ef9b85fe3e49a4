//! Exit codes, which scripts rely on. The code of a refusal by metad comes from [`MetadError::exit_code`].

use anyhow::Error;
use qsfs_metad::NodeError;
use qsfs_proto::api::MetadError;

/// Success.
pub(crate) const OK: u8 = 0;
/// General error.
pub(crate) const ERROR: u8 = 1;
/// The arguments contradict each other.
pub(crate) const USAGE: u8 = 2;
/// Done, but findings remain.
pub(crate) const FINDINGS: u8 = 3;
/// The volume does not exist.
pub(crate) const NO_SUCH_VOLUME: u8 = 10;
/// Another client writes the volume.
pub(crate) const HELD: u8 = 11;
/// The key or kit does not belong to the volume.
pub(crate) const WRONG_KEY: u8 = 12;
/// No majority of the metadata nodes answers.
pub(crate) const NO_QUORUM: u8 = 13;
/// Data cannot be read.
pub(crate) const TOO_FEW_SHARDS: u8 = 14;
/// The backends cannot meet the policy.
pub(crate) const POLICY_UNMET: u8 = 15;

/// An error with its own exit code.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub(crate) struct CommandError {
    code: u8,
    text: String,
}

impl CommandError {
    /// Creates an error with this exit code.
    pub(crate) fn new(code: u8, text: impl Into<String>) -> Self {
        Self {
            code,
            text: text.into(),
        }
    }
}

/// Exit code of an error: that of the first cause that has a specific one.
pub(crate) fn code_of(error: &Error) -> u8 {
    error
        .chain()
        .find_map(|cause| {
            cause
                .downcast_ref::<CommandError>()
                .map(|failure| failure.code)
                .or_else(|| cause.downcast_ref::<MetadError>().map(of_metad))
                .or_else(|| cause.downcast_ref::<NodeError>().map(of_node))
                .filter(|code| *code != ERROR)
        })
        .unwrap_or(ERROR)
}

/// Exit code of a node error. `NodeError::Metad` displays as the error it wraps, which is therefore not a
/// separate cause in the chain.
fn of_node(error: &NodeError) -> u8 {
    match error {
        NodeError::Metad(error) => of_metad(error),
        _ => ERROR,
    }
}

/// Formats an error and its causes, without repeating causes that an outer message already includes.
pub(crate) fn message(error: &Error) -> String {
    let mut text = String::new();
    for cause in error.chain().map(ToString::to_string) {
        if text.is_empty() {
            text = cause;
        } else if !text.contains(&cause) {
            text.push_str(": ");
            text.push_str(&cause);
        }
    }
    text
}

/// Exit code of an error reported by metad.
pub(crate) const fn of_metad(error: &MetadError) -> u8 {
    error.exit_code()
}

#[cfg(test)]
mod tests {
    use super::*;
    use anyhow::Context as _;

    #[test]
    fn a_nested_cause_decides_the_exit_code() {
        let error = Err::<(), _>(MetadError::NoSuchVolume("x".into()))
            .context("mounting")
            .context("again");
        assert_eq!(error.map_err(|error| code_of(&error)), Err(10));
    }

    #[test]
    fn an_unreachable_cluster_counts_as_no_quorum() {
        let error = NodeError::from(MetadError::Unreachable("refused".into()));
        assert_eq!(code_of(&error.into()), NO_QUORUM);
    }

    #[test]
    fn a_cause_is_shown_once() {
        let source = || std::io::Error::from_raw_os_error(2);
        let error = NodeError::Io {
            step: "read",
            path: "/x".into(),
            source: source(),
        };
        let error = Error::new(error).context("joining");
        assert_eq!(
            message(&error),
            format!("joining: cannot read /x: {}", source())
        );
        assert_eq!(
            message(&Error::new(source()).context("a")),
            format!("a: {}", source())
        );
    }

    #[test]
    fn other_errors_have_exit_code_one() {
        assert_eq!(code_of(&anyhow::anyhow!("what")), ERROR);
        assert_eq!(code_of(&CommandError::new(14, "shards").into()), 14);
    }
}
