//! The S3 gateway of a dev cluster with `--s3`.

use super::layout::{DevLayout, DevMember, MemberKind, VOLUME};
use super::process::DevProcess;
use anyhow::anyhow;
use qsfs_volume::access_keys::{AccessKey, AccessKeyAction};
use qsfs_volume::control::{Client, requests};
use qsfs_volume::store::layout::StateDir;
use tokio::process::Child;

pub(super) async fn start(layout: &DevLayout, member: &DevMember) -> anyhow::Result<Child> {
    let process = DevProcess::of(layout, member);
    let mut command = super::start::qsfs_command(layout, member)?;
    command.args(["s3", "serve", VOLUME, "--listen", &member.address]);
    super::start::add_client_options(&mut command, layout, &process);
    let started = process.spawn_and_hear(command).await?;
    started.map_err(|_| anyhow!("the S3 gateway did not start:\n{}", process.log_tail()))
}

/// Creates an access key, and returns a paragraph with a command that uses it. It is empty if there is no gateway.
pub(super) async fn example(layout: &DevLayout) -> anyhow::Result<String> {
    let Some(member) = layout.of_kind(MemberKind::Gateway).next() else {
        return Ok(String::new());
    };
    let key = AccessKey::generate("qsfs dev".to_owned(), None, false);
    let gateway =
        Client::new(StateDir::new(DevProcess::of(layout, member).data()).control_socket());
    gateway
        .call(requests::AccessKeys {
            action: AccessKeyAction::Add(key.clone()),
        })
        .await?;
    Ok(format!(
        "The top directories of the mount are S3 buckets. This command creates one:\n  \
         AWS_ACCESS_KEY_ID={} AWS_SECRET_ACCESS_KEY={} aws --endpoint-url http://{} s3 mb s3://demo\n\n",
        key.id, key.secret, member.address
    ))
}
