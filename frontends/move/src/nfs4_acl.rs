//! Judges the NFSv4 ACL of an original. A volume cannot store such an ACL, so the copy has only the mode.
//!
//! Servers show an ACL for every file, and most of these only restate the mode. An ACL that cannot be read or decoded
//! counts as one that keeps users out.

#[cfg(test)]
mod tests;

use super::attributes;
use super::kept::Kept;
use super::reporter::MoveReporter;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

// The types, flags and rights of entries, as the protocol numbers them.
const ALLOW: u32 = 0;
const DENY: u32 = 1;
const INHERITABLE: u32 = 0x3;
const INHERIT_ONLY: u32 = 0x8;
const READ: u32 = 0x1;
const WRITE: u32 = 0x2;
const APPEND: u32 = 0x4;
const EXECUTE: u32 = 0x20;
const DELETE_CHILD: u32 = 0x40;
const DELETE: u32 = 0x1_0000;
/// Each right, and the bit of a mode that grants it.
const MODE_BITS: [(u32, u32); 4] = [(READ, 4), (WRITE, 2), (APPEND, 2), (EXECUTE, 1)];

/// What changes when a file loses its ACL and keeps its mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum AclLoss {
    Nothing,
    /// Further rights, inheritance or auditing end, but nobody gains access.
    Additions,
    /// Somebody may gain access.
    Restrictions,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AclFormat {
    /// The NFS client shows the list of the protocol, with names.
    Nfs,
    /// The ZFS of TrueNAS shows flags and a list with numeric ids.
    Zfs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AcePrincipal {
    Owner,
    Group,
    Everyone,
    Named,
}

/// One entry of an ACL.
struct Nfs4Ace {
    kind: u32,
    flags: u32,
    rights: u32,
    who: AcePrincipal,
}

/// Says if the copy will lack something of the ACL. Fails if it would be more open, unless `may_open` is set.
pub(super) fn check(
    path: &Path,
    original: &Metadata,
    may_open: bool,
    reporter: &dyn MoveReporter,
) -> Result<(), Kept> {
    if let Some(effect) = decide(loss_of(path, original), may_open)? {
        reporter.notice(&format!(
            "the NFSv4 ACL of {} is not kept, so {effect}",
            path.display()
        ));
    }
    Ok(())
}

/// Checks the directories above a source, whose ACLs may be all that protects its files.
pub(super) fn check_parents(
    source: &Path,
    may_open: bool,
    reporter: &dyn MoveReporter,
) -> anyhow::Result<()> {
    for dir in source.ancestors().skip(1) {
        let found = dir.metadata()?;
        if loss_of(dir, &found) == AclLoss::Restrictions
            && let Err(why) = check(dir, &found, may_open, reporter)
        {
            anyhow::bail!(
                "{} stays, because it is in {}: {why}",
                source.display(),
                dir.display()
            );
        }
    }
    Ok(())
}

/// Returns the effect that the user must be told of.
const fn decide(loss: AclLoss, may_open: bool) -> Result<Option<&'static str>, Kept> {
    match loss {
        AclLoss::Nothing => Ok(None),
        AclLoss::Additions => Ok(Some("only its mode grants access in the volume")),
        AclLoss::Restrictions if may_open => Ok(Some("more users may have access in the volume")),
        AclLoss::Restrictions => Err(Kept::Nfs4Acl),
    }
}

fn loss_of(path: &Path, original: &Metadata) -> AclLoss {
    if original.is_symlink() {
        return AclLoss::Nothing;
    }
    // A file whose attributes cannot be listed cannot be copied either.
    let names = attributes::xattr_list(path).unwrap_or_default();
    let losses = names.split(|byte| *byte == 0).filter_map(|name| {
        // `system.nfs4_dacl` and `system.nfs4_sacl` only show parts of the first list.
        let format = match name {
            b"system.nfs4_acl" => AclFormat::Nfs,
            b"system.nfs4_acl_xdr" => AclFormat::Zfs,
            _ => return None,
        };
        let value = attributes::xattr(path, name).transpose()?;
        Some(value.map_or(AclLoss::Restrictions, |value| {
            judge(&value, format, original.mode())
        }))
    });
    losses.max().unwrap_or(AclLoss::Nothing)
}

fn judge(value: &[u8], format: AclFormat, mode: u32) -> AclLoss {
    use AcePrincipal::{Everyone, Group, Named, Owner};
    let Some(mut entries) = decode(value, format) else {
        return AclLoss::Restrictions;
    };
    // Either the file has no ACL, or its mode admits nobody too.
    if entries.is_empty() {
        return AclLoss::Nothing;
    }
    let mut adds = entries
        .iter()
        .any(|ace| ace.who == Named || ace.kind > DENY || ace.flags & INHERITABLE != 0);
    entries.retain(|ace| ace.kind <= DENY && ace.flags & INHERIT_ONLY == 0);
    // A mode can neither keep a single user out, nor forbid only deleting.
    let mut restricts = entries.iter().filter(|ace| ace.kind == DENY).any(|ace| {
        ace.who == Named || ace.rights & (DELETE | DELETE_CHILD) != 0 && ace.rights & WRITE == 0
    });
    let users: [(&[AcePrincipal], u32); 4] = [
        (&[Owner, Group, Everyone], mode >> 6),
        (&[Owner, Everyone], mode >> 6),
        (&[Group, Everyone], mode >> 3),
        (&[Everyone], mode),
    ];
    for (principals, bits) in users {
        for (right, bit) in MODE_BITS {
            // The first entry that mentions a right decides it.
            let first = entries
                .iter()
                .find(|ace| principals.contains(&ace.who) && ace.rights & right != 0);
            let is_allowed = first.is_some_and(|ace| ace.kind == ALLOW);
            restricts |= !is_allowed && bits & bit != 0;
            adds |= is_allowed && bits & bit == 0;
        }
    }
    match (restricts, adds) {
        (true, _) => AclLoss::Restrictions,
        (false, true) => AclLoss::Additions,
        (false, false) => AclLoss::Nothing,
    }
}

fn take_word(rest: &mut &[u8]) -> Option<u32> {
    Some(u32::from_be_bytes(rest.split_off(..4)?.try_into().ok()?))
}

fn decode(mut value: &[u8], format: AclFormat) -> Option<Vec<Nfs4Ace>> {
    if format == AclFormat::Zfs {
        take_word(&mut value)?;
    }
    let count = take_word(&mut value)?;
    let entries: Option<_> = (0..count).map(|_| take_entry(&mut value, format)).collect();
    entries.filter(|_| value.is_empty())
}

fn take_entry(rest: &mut &[u8], format: AclFormat) -> Option<Nfs4Ace> {
    let kind = take_word(rest)?;
    let flags = take_word(rest)?;
    let is_special = format == AclFormat::Zfs && take_word(rest)? & 1 != 0;
    let rights = take_word(rest)?;
    let who = match (format, take_word(rest)?) {
        (AclFormat::Zfs, 1) if is_special => AcePrincipal::Owner,
        (AclFormat::Zfs, 2) if is_special => AcePrincipal::Group,
        (AclFormat::Zfs, 3) if is_special => AcePrincipal::Everyone,
        (AclFormat::Zfs, _) => AcePrincipal::Named,
        (AclFormat::Nfs, bytes) => {
            let bytes = usize::try_from(bytes).ok()?;
            match &rest.split_off(..bytes.checked_next_multiple_of(4)?)?[..bytes] {
                b"OWNER@" => AcePrincipal::Owner,
                b"GROUP@" => AcePrincipal::Group,
                b"EVERYONE@" => AcePrincipal::Everyone,
                _ => AcePrincipal::Named,
            }
        }
    };
    Some(Nfs4Ace {
        kind,
        flags,
        rights,
        who,
    })
}
