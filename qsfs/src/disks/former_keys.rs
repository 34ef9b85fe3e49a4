//! The option that lets the retired keys of a kit open data.

use crate::exit::{self, CommandError};
use clap::Args;
use qsfs_proto::ErrorKind;
use qsfs_volume::kit::RecoveryKit;

#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct FormerKeys {
    /// Also accept data with the keys that `qsfs key reencrypt` has retired, although their holders can forge it
    #[arg(long)]
    pub(crate) trust_former_keys: bool,
}

impl FormerKeys {
    /// Says what else it can mean that a kit with retired keys does not open something.
    pub(crate) const ADVICE: &str = "The kit has retired its former keys. What still has such a key is from before \
        `qsfs key reencrypt`, or was forged with a former kit; --trust-former-keys reads it";

    /// Adds the advice to an error that a retired key may have caused.
    pub(crate) fn advise(kit: &RecoveryKit, error: anyhow::Error) -> anyhow::Error {
        let kind = exit::kind_of(&error);
        if kit.key.retired().count == 0
            || !matches!(kind, ErrorKind::WrongKey | ErrorKind::DataUnavailable)
        {
            return error;
        }
        CommandError::new(kind, format!("{}. {}", exit::message(&error), Self::ADVICE)).into()
    }
}
