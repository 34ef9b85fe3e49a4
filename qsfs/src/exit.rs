//! Exit codes, which scripts rely on. The code of an error follows from its [`ErrorKind`].

pub(crate) use qsfs_admin::{CommandError, kind_of, message};
use qsfs_proto::ErrorKind;
use std::io::IsTerminal;

pub(crate) const OK: u8 = 0;
/// The command has done its work, but findings remain.
pub(crate) const FINDINGS: u8 = ErrorKind::FindingsRemain.exit_code();

/// Returns the exit code of a command that fails with this error.
pub(crate) fn code_of(error: &anyhow::Error) -> u8 {
    kind_of(error).exit_code()
}

/// Prints the error with which a command ends.
pub(crate) fn print_error(error: &anyhow::Error, is_join: bool) {
    let lost = crate::troubleshooting::lost_admin_file(error, crate::metad::DATA_DIR.as_ref());
    crate::output::notice(&lost.unwrap_or_else(|| message(error)));
    // Scripts may take the last line for the error.
    if std::io::stderr().is_terminal()
        && let Some(pointer) = crate::troubleshooting::pointer(error, is_join)
    {
        crate::output::notice(&pointer);
    }
}
