//! The ioctls of `chattr` and `lsattr`. The kernel checks the caller's permissions and the size of the value.

use super::kind::MountKind;
use super::serving::Outcome;
use fuser::INodeNo;
use qsfs_fs::filesystem::{Caller, FsError};
use qsfs_shared::Change;
use qsfs_shared::internal::VolumeCalls;

// These ioctl numbers are from `linux/fs.h`, and hold for x86 and Arm. The first two contain the size of `long` in the
// kernel, which need not be the size in this program. So both sizes are accepted.
const GETFLAGS: u32 = 0x8008_6601;
const SETFLAGS: u32 = 0x4008_6602;
const GETFLAGS_32: u32 = 0x8004_6601;
const SETFLAGS_32: u32 = 0x4004_6602;
const FSGETXATTR: u32 = 0x801c_581f;
const FSSETXATTR: u32 = 0x401c_5820;

/// Size of `struct fsxattr`. Its first four bytes are the flags; the other fields are not stored.
const FSXATTR_BYTES: usize = 28;
/// `FS_XFLAG_HASATTR`, a read-only flag that is ignored when flags are set.
const XFLAG_HASATTR: u32 = 0x8000_0000;
/// For each stored flag (immutable, append-only, no dump): its bit in `FS_IOC_SETFLAGS` and its bit in
/// `FS_IOC_FSSETXATTR`.
const NUMBERS: [(u32, u32); 3] = [(0x10, 0x8), (0x20, 0x10), (0x40, 0x80)];
/// The flags immutable and append-only.
const FORBID_WRITES: u32 = 0x10 | 0x20;

/// A decoded ioctl that gets or sets the flags of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FlagsRequest {
    Get { extended: bool },
    Set { flags: u32 },
}

impl FlagsRequest {
    /// Decodes an ioctl that gets or sets flags. Returns `None` for other ioctls and for input of the wrong size.
    pub(super) fn decode(command: u32, input: &[u8]) -> Option<Result<Self, FsError>> {
        let first = || input.first_chunk().copied().map(u32::from_ne_bytes);
        match command {
            GETFLAGS | GETFLAGS_32 => Some(Ok(Self::Get { extended: false })),
            FSGETXATTR => Some(Ok(Self::Get { extended: true })),
            SETFLAGS | SETFLAGS_32 => first().map(|flags| Ok(Self::Set { flags })),
            FSSETXATTR if input.len() == FSXATTR_BYTES => first().map(|flags| {
                let flags = flags & !XFLAG_HASATTR;
                let known = NUMBERS.iter().map(|(_, extended)| extended).sum::<u32>();
                // The extent sizes and the project id must be 0. The field between them, the number of extents, is
                // read-only and is ignored.
                let rest = input[4..8].iter().chain(&input[12..]);
                if flags & !known != 0 || rest.copied().any(|byte| byte != 0) {
                    return Err(FsError::NotSupported("projects and extent sizes"));
                }
                let set = NUMBERS.iter().filter(|(_, extended)| flags & extended != 0);
                Ok(Self::Set {
                    flags: set.map(|(flag, _)| flag).sum(),
                })
            }),
            _ => None,
        }
    }

    /// Carries out the request and returns the value for the answer.
    pub(super) async fn run<K: MountKind>(
        self,
        kind: &K,
        file: INodeNo,
        caller: Caller,
    ) -> Outcome<Vec<u8>> {
        let (calls, ino) = (kind.calls(), K::ino(file));
        match self {
            Self::Get { extended } => Ok(encode(calls.getattr(ino).await?.flags, extended)),
            Self::Set { flags } => {
                if flags & FORBID_WRITES != 0 {
                    kind.write_back(file).await;
                }
                calls
                    .change(Change::SetFlags { ino, flags }, caller, None)
                    .await?;
                Ok(Vec::new())
            }
        }
    }
}

/// Returns the answer to [`FlagsRequest::Get`] for a file with these flags.
fn encode(flags: u32, extended: bool) -> Vec<u8> {
    if !extended {
        return flags.to_ne_bytes().to_vec();
    }
    let set = NUMBERS.iter().filter(|(flag, _)| flags & flag != 0);
    let extended: u32 = set.map(|(_, extended)| extended).sum();
    let mut answer = extended.to_ne_bytes().to_vec();
    answer.resize(FSXATTR_BYTES, 0);
    answer
}

#[cfg(test)]
mod tests {
    use super::FlagsRequest;

    #[test]
    fn the_ioctls_of_32_bit_and_64_bit_kernels_are_understood() {
        let decode =
            |command, input: &[u8]| FlagsRequest::decode(u32::try_from(command).ok()?, input)?.ok();
        for get in [libc::FS_IOC_GETFLAGS, libc::FS_IOC32_GETFLAGS] {
            assert_eq!(
                decode(get, &[]),
                Some(FlagsRequest::Get { extended: false })
            );
        }
        for set in [libc::FS_IOC_SETFLAGS, libc::FS_IOC32_SETFLAGS] {
            let request = decode(set, &0x10_u32.to_ne_bytes());
            assert_eq!(request, Some(FlagsRequest::Set { flags: 0x10 }));
        }
    }
}
