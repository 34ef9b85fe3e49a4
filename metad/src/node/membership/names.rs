//! The names under which those who have joined are listed and fenced.

use crate::state::command::MemberRow;
use qsfs_proto::api::Role;
use qsfs_proto::identity::{new_client_name, node_label};

/// Returns the name of a metadata node. It depends on the Raft id, so renewals keep it and a new join changes it.
pub(crate) fn of_member(member: &MemberRow) -> String {
    new_client_name(
        &node_label(Role::Metad, &member.name),
        &member.id.0.to_le_bytes(),
    )
}

/// Returns the name of a client that joins. `request` is the hash of its request.
pub(crate) fn of_client(label: &str, request: &[u8]) -> String {
    let name = new_client_name(label, request);
    if is_kit_name(&name) {
        return format!("client-{name}");
    }
    name
}

/// Whether a name has the form of the name of a recovery kit. Kits are fenced together with their client, so a client
/// must not be able to pass off another client as its kit.
pub(crate) fn is_kit_name(name: &str) -> bool {
    name.strip_prefix("kit-")
        .is_some_and(|id| id.len() == 8 && id.chars().all(|digit| digit.is_ascii_hexdigit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_named_kit_does_not_pass_for_a_kit() {
        assert!(is_kit_name(&new_client_name("kit", b"")));
        for label in ["kit", " kit!"] {
            assert!(!is_kit_name(&of_client(label, b"")), "{label}");
        }
    }
}
