//! Exit codes, which scripts rely on. The code of an error follows from its [`ErrorKind`].

pub(crate) use qsfs_admin::{CommandError, kind_of, message};
use qsfs_proto::ErrorKind;
use qsfs_proto::api::MetadError;

pub(crate) const OK: u8 = 0;
/// The command has done its work, but findings remain.
pub(crate) const FINDINGS: u8 = ErrorKind::FindingsRemain.exit_code();
#[allow(
    dead_code,
    reason = "for commands that name an exit code instead of a kind"
)]
pub(crate) const WRONG_KEY: u8 = ErrorKind::WrongKey.exit_code();
#[allow(
    dead_code,
    reason = "for commands that name an exit code instead of a kind"
)]
pub(crate) const NO_QUORUM: u8 = ErrorKind::NoQuorum.exit_code();
#[allow(
    dead_code,
    reason = "for commands that name an exit code instead of a kind"
)]
pub(crate) const TOO_FEW_SHARDS: u8 = ErrorKind::DataUnavailable.exit_code();

#[allow(
    dead_code,
    reason = "for commands that name an exit code instead of a kind"
)]
pub(crate) const fn of_metad(error: &MetadError) -> u8 {
    error.exit_code()
}

/// Returns the exit code of a command that fails with this error.
pub(crate) fn code_of(error: &anyhow::Error) -> u8 {
    kind_of(error).exit_code()
}

/// Prints the error with which a command ends.
pub(crate) fn print_error(error: &anyhow::Error) {
    crate::output::notice(&message(error));
}
