//! The name under which the certificate of a client, an admin, a recovery kit or an agent is listed and fenced.
//!
//! A certificate carries its name as organizational unit. A certificate without that field is named after its public
//! key, so that certificates of older versions have a name too. A renewal writes the name into the new certificate.
//! A metadata node signs its own certificates, so it is fenced by its Raft id instead.

use super::{Identity, LOCAL_ADMIN, PeerIdentity, VolumeScope, certificate_from_pem};
use crate::api::Role;
use qsfs_zstor::id::NodeName;
use rustls_pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

/// Name under which a metadata node itself reads the status for its charts. It is not listed.
pub const METAD_CLIENT_NAME: &str = "metad";
/// Maximum number of characters in the part of a name that a user chooses.
const LABEL_CHARS_MAX: usize = 40;

/// Makes a name from a label, such as a host name, and bytes that only this client has.
pub fn new_client_name(label: &str, unique: &[u8]) -> String {
    let plain = |char: char| {
        if char.is_ascii_alphanumeric() || "._".contains(char) {
            char
        } else {
            '-'
        }
    };
    let label: String = label.chars().map(plain).take(LABEL_CHARS_MAX).collect();
    let label = match label.trim_matches('-') {
        "" => "client",
        label => label,
    };
    format!("{label}-{}", &blake3::hash(unique).to_hex()[..8])
}

/// Returns the label in the name of an agent or a metadata node. It begins with the role.
pub fn node_label(role: Role, node: &NodeName) -> String {
    let prefix = format!("{role}-");
    let node = node.as_str();
    format!("{prefix}{}", node.strip_prefix(&prefix).unwrap_or(node))
}

/// Returns the name of a [local admin](PeerIdentity::is_local_admin) on this metadata node. No name from
/// [`new_client_name`] has this form.
pub fn local_admin_name(node: &str) -> String {
    format!("{LOCAL_ADMIN}@{node}")
}

/// Whether this is a [`local_admin_name`]. Such a name is neither listed nor fenced.
pub fn is_local_admin_name(name: &str) -> bool {
    name.split_once('@')
        .is_some_and(|(label, _)| label == LOCAL_ADMIN)
}

/// Returns the name of a certificate, or `None` if it belongs to a metadata node.
pub fn client_name(der: &CertificateDer<'_>) -> Option<String> {
    let peer = PeerIdentity::from_certificate(der).ok()?;
    let label = match (peer.role, peer.volume_scope()) {
        (Role::Metad, _) => return None,
        (Role::Agent, _) => &node_label(Role::Agent, &peer.agent_place()?.1),
        (Role::Admin, _) => "admin",
        (Role::Client, Some(VolumeScope::One(_))) if !peer.must_prove_key() => "kit",
        (Role::Client, _) => "client",
    };
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    let unit = certificate.subject().iter_organizational_unit().next();
    Some(match unit.and_then(|unit| unit.as_str().ok()) {
        Some(name) => name.to_owned(),
        None if peer.is_local_admin() => local_admin_name(&peer.subject),
        None => new_client_name(label, certificate.public_key().raw),
    })
}

/// [`client_name`] of a certificate in PEM.
pub fn client_name_of_pem(pem: &str) -> Option<String> {
    client_name(&certificate_from_pem("certificate", pem).ok()?)
}

impl Identity {
    /// The [`client_name`] of the certificate.
    pub fn client_name(&self) -> Option<String> {
        client_name_of_pem(&self.pem.certificate)
    }
}
