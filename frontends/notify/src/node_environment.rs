//! Makes a test message say what the node would do. The shell of the admin has other variables than the node, and the
//! node has read `/etc/default/qsfs-metad` only at its start.

use crate::refusal;
use crate::settings::NotifyArguments;
use anyhow::{Context as _, ensure};
use qsfs_metad_storage::internal::datadir::DataDir;
use qsfs_proto::identity::write_private;
use std::collections::BTreeMap;
use std::path::Path;

/// The file in which a node notes its [`TRUST_VARIABLES`], as a JSON object.
const FILE: &str = "notify.trust";
/// The variables that choose the certificates which a webhook may have.
const TRUST_VARIABLES: [&str; 2] = ["SSL_CERT_FILE", "SSL_CERT_DIR"];

type TrustVariables = BTreeMap<String, String>;

fn noted(data: &Path) -> Option<TrustVariables> {
    serde_json::from_slice(&std::fs::read(data.join(FILE)).ok()?).ok()
}

/// Notes the variables of this process, which is about to run the node.
pub(crate) fn note(data: &Path) {
    let value = |name: &str| Some((name.to_owned(), std::env::var(name).ok()?));
    let own: TrustVariables = TRUST_VARIABLES.into_iter().filter_map(value).collect();
    if noted(data).as_ref() == Some(&own) {
        return;
    }
    // Without the lock, another process runs the node, and this one ends in a moment.
    let Ok(_locked) = DataDir::lock_node(data) else {
        return;
    };
    let write = || anyhow::Ok(write_private(&data.join(FILE), &serde_json::to_vec(&own)?)?);
    if let Err(error) = write() {
        tracing::warn!(
            "`qsfs metad notify-test` may trust other certificates than this node: {error:#}"
        );
    }
}

/// Returns the variables for certificates in which the node differs from this process, with the values that the node
/// had at its last start. A node before 0.11.0 has not noted them.
pub fn other_trust_variables(data: &Path) -> Vec<(&'static str, Option<String>)> {
    let Some(mut noted) = noted(data) else {
        return Vec::new();
    };
    let of_node = TRUST_VARIABLES.map(|name| (name, noted.remove(name)));
    let differs = |(name, value): &(&str, Option<String>)| std::env::var(name).ok() != *value;
    of_node.into_iter().filter(differs).collect()
}

/// Fails if a restart would change the notifications of the node. `variable` returns what the file of its service has.
pub fn check_not_edited(
    data: &Path,
    variable: &dyn Fn(&str) -> Option<String>,
) -> anyhow::Result<()> {
    let change = match NotifyArguments::of_variables(variable).check() {
        // The test itself reports a slip that the node has met.
        Err(_) if refusal::is_refused(data) => return Ok(()),
        checked => checked.context("/etc/default/qsfs-metad has a slip")?,
    };
    let has_other_trust = noted(data).is_some_and(|noted| {
        let differs = |name| variable(name).is_some_and(|value| noted.get(name) != Some(&value));
        TRUST_VARIABLES.into_iter().any(differs)
    });
    ensure!(
        !has_other_trust && !change.would_change(data),
        "/etc/default/qsfs-metad has settings for notifications that the node does not use yet; run `systemctl \
         restart qsfs-metad`, and repeat this command"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::settings::save_webhook;

    /// After an edit, the test message went to the former webhook, and seemed to confirm the new one.
    #[test]
    fn an_edit_that_the_node_has_not_read_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path();
        save_webhook(data, "hook.invalid/a", None).unwrap();
        std::fs::write(data.join(FILE), r#"{"SSL_CERT_FILE":"/own.pem"}"#).unwrap();
        for (name, value, refusal) in [
            ("QSFS_WEB", "off", None),
            ("QSFS_NOTIFY", "", None),
            ("QSFS_NOTIFY", "https://hook.invalid/a", None),
            ("QSFS_NOTIFY_EVERY", "off", None),
            ("SSL_CERT_FILE", "/own.pem", None),
            ("QSFS_NOTIFY", "hook.invalid/s3cret", Some("restart")),
            ("QSFS_NOTIFY", "off", Some("restart")),
            ("QSFS_NOTIFY_COMMAND", "/bin/sh", Some("restart")),
            ("QSFS_NOTIFY_EVERY", "7d", Some("restart")),
            ("SSL_CERT_FILE", "/other.pem", Some("restart")),
            ("QSFS_NOTIFY", "s3cret", Some("has a slip")),
        ] {
            let checked = check_not_edited(data, &|asked| (asked == name).then(|| value.into()));
            let said = checked.err().map(|error| format!("{error:#}"));
            assert_eq!(said.is_some(), refusal.is_some(), "{name}={value}");
            let said = said.unwrap_or_default();
            assert!(said.contains(refusal.unwrap_or_default()), "{said}");
            assert!(!said.contains("s3cret"), "{said}");
        }
    }
}
