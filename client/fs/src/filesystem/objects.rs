//! Keeps the extended attributes of S3 gateways true while programs change and copy files.

use super::FsError;
use crate::namespace::{Action, ActionGroup, Ino, PlanContext, XattrMode};

/// Describes the bytes of an object. The operation that changes these bytes removes it.
pub const OBJECT_XATTR: &str = "user.qsfs.s3.object";
/// The id of the user who has set [`OBJECT_XATTR`] through a mount. It may then describe other bytes.
pub const SETTER_XATTR: &str = "trusted.qsfs.s3.set-by";
/// Marks a directory that a gateway has made, with the umask that it has used.
pub const UMASK_XATTR: &str = "trusted.qsfs.s3.umask";

/// Whether a mount lists this extended attribute. Programs that copy attributes would otherwise publish a bucket, or
/// remove its settings. The mark of an incomplete file is not listed either.
pub fn is_listed(name: &[u8]) -> bool {
    !name.starts_with(b"trusted.qsfs.s3.") && name != super::incomplete::INCOMPLETE_XATTR.as_bytes()
}

pub(super) fn set_number(ino: Ino, name: &str, number: u32) -> Action {
    Action::SetXattr {
        ino,
        name: name.into(),
        value: number.to_string().into(),
        mode: XattrMode::Any,
    }
}

/// Returns the action that removes the description of the file whose bytes these actions change.
pub(super) fn outdate_description(
    plan: &PlanContext<'_, '_>,
    actions: &ActionGroup,
) -> Result<Option<Action>, FsError> {
    // The further actions of a group change the bytes of the same file, or of a new one.
    let (Action::Write { ino, .. }
    | Action::Punch { ino, .. }
    | Action::Share { to: ino, .. }
    | Action::SetAttr {
        ino, size: Some(_), ..
    }) = actions.action
    else {
        return Ok(None);
    };
    let described = plan.xattr(ino, OBJECT_XATTR.as_bytes())?;
    Ok(described.map(|_| Action::RemoveXattr {
        ino,
        name: OBJECT_XATTR.into(),
    }))
}
