#![expect(clippy::unwrap_used, reason = "tests")]

use super::AclLoss::{Additions, Nothing, Restrictions};
use super::*;

const PUBLIC: &str = "A::OWNER@:rwatTcCy A::GROUP@:rtcy A::EVERYONE@:rtcy";

/// Encodes entries as `nfs4_getfacl` prints them.
fn encode(text: &str) -> Vec<u8> {
    let word = |number: usize| u32::try_from(number).unwrap().to_be_bytes();
    let bits = |letters: &str, all: &str| {
        word(
            letters
                .chars()
                .map(|one| 1_usize << all.find(one).unwrap())
                .sum(),
        )
    };
    let mut value = word(text.split_whitespace().count()).to_vec();
    for entry in text.split_whitespace() {
        let parts: Vec<_> = entry.split(':').collect();
        value.extend(word("ADU".find(parts[0]).unwrap()));
        value.extend(bits(parts[1], "fdniSFg"));
        value.extend(bits(parts[3], "rwanNxDtT-------dcCoy"));
        value.extend(word(parts[2].len()));
        value.extend(parts[2].bytes());
        value.resize(value.len().next_multiple_of(4), 0);
    }
    value
}

/// A move dropped all NFSv4 ACLs without a word, also entries that deny access.
#[test]
fn an_acl_is_judged_by_what_it_changes_against_the_mode() {
    for (first, mode, loss) in [
        ("", 0o644, Nothing),
        ("D:g:GROUP@:x", 0o644, Nothing),
        ("A::OWNER@:r D::GROUP@:r", 0o604, Nothing),
        ("", 0o640, Additions),
        ("A::bob:rwa", 0o644, Additions),
        ("A:fdi:EVERYONE@:rwa", 0o644, Additions),
        ("U:S:EVERYONE@:r", 0o644, Additions),
        ("D::bob:r", 0o644, Restrictions),
        ("D::GROUP@:r", 0o644, Restrictions),
        ("D::EVERYONE@:d", 0o644, Restrictions),
        // The bits of the group show the mask of a POSIX ACL on the server.
        ("A::bob:rwa", 0o664, Restrictions),
        ("A:fdi:EVERYONE@:rwa", 0o666, Restrictions),
    ] {
        let value = encode(&format!("{first} {PUBLIC}"));
        assert_eq!(
            judge(&value, AclFormat::Nfs, mode),
            loss,
            "{first} {mode:o}"
        );
    }
}

#[test]
fn an_acl_of_zfs_tells_everyone_from_the_user_with_that_number() {
    for (is_special, loss) in [(1, Nothing), (0, Restrictions)] {
        let value = [0, 1, ALLOW, 0, is_special, READ, 3].map(u32::to_be_bytes);
        assert_eq!(judge(value.as_flattened(), AclFormat::Zfs, 0o444), loss);
    }
}

#[test]
fn a_malformed_acl_counts_as_a_restriction() {
    let value = encode(PUBLIC);
    for bytes in 0..value.len() {
        assert_eq!(judge(&value[..bytes], AclFormat::Nfs, 0o644), Restrictions);
    }
    for byte in [0, 0xff] {
        assert_eq!(judge(&[byte; 64], AclFormat::Nfs, 0o644), Restrictions);
    }
}

#[test]
fn every_loss_is_told_and_only_the_user_can_drop_a_restriction() {
    assert!(matches!(decide(Nothing, false), Ok(None)));
    assert!(matches!(decide(Additions, false), Ok(Some(_))));
    assert!(matches!(decide(Restrictions, false), Err(Kept::Nfs4Acl)));
    assert!(matches!(decide(Restrictions, true), Ok(Some(_))));
}
