//! `qsfs s3 confirm`: list the public access and the lifecycle rules that going back has suspended, and confirm them.

use super::key::{NOT_REACHED, parse_bucket};
use crate::exit::CommandError;
use crate::output::{TextTable, print, print_json, print_plan, printable};
use crate::volume_access::VolumeAccess;
use anyhow::Context as _;
use clap::Args;
use qsfs_admin::internal::ClusterChoice;
use qsfs_volume::control::requests;
use qsfs_volume::internal::{Confirmation, SuspendedBucket};
use qsfs_volume::session::Session;

#[derive(Debug, Args)]
pub(crate) struct ConfirmArguments {
    #[command(flatten)]
    volume: VolumeAccess,
    /// Only this bucket, of which up to 1,000 objects are named; can be given several times
    #[arg(long, value_parser = parse_bucket, value_delimiter = ',')]
    bucket: Vec<String>,
    /// Put what is listed in force; without this, nothing is changed
    #[arg(long)]
    apply: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(
    arguments: ConfirmArguments,
    cluster: &ClusterChoice,
) -> anyhow::Result<()> {
    let confirmation = Confirmation {
        buckets: arguments.bucket,
        apply: arguments.apply,
    };
    let suspended = carry_out(&arguments.volume, cluster, confirmation).await?;
    if arguments.json {
        return print_json("suspended", &suspended);
    }
    if suspended.is_empty() {
        return print("nothing is suspended\n");
    }
    table(&suspended).print()?;
    print_plan("put these settings in force again", arguments.apply)
}

async fn carry_out(
    volume: &VolumeAccess,
    cluster: &ClusterChoice,
    confirmation: Confirmation,
) -> anyhow::Result<Vec<SuspendedBucket>> {
    if let Some(mount) = volume.mount(cluster).await? {
        return Ok(mount.call(requests::ConfirmGrants { confirmation }).await?);
    }
    let run = async |session: &Session| confirmation.run(&session.filesystem, session).await;
    let done = volume.session(cluster, !confirmation.apply, run).await;
    let done = done.context(NOT_REACHED)?;
    Ok(done.map_err(|error| CommandError::new(error.kind(), error.to_string()))?)
}

fn table(suspended: &[SuspendedBucket]) -> TextTable {
    let mut table = TextTable::new(&["BUCKET", "SUSPENDED"]);
    for found in suspended {
        let settings = [
            (found.acl, "public access to the whole bucket"),
            (found.policy, "policy"),
            (found.lifecycle, "lifecycle rules"),
        ];
        let settings = settings
            .into_iter()
            .filter(|(is_suspended, _)| *is_suspended);
        let objects = found
            .keys
            .iter()
            .map(|key| format!("public access to {}", printable(key)));
        let unnamed = found.objects.saturating_sub(found.keys.len() as u64);
        let rest = (unnamed > 0).then(|| format!("public access to {unnamed} more of its objects"));
        for what in settings
            .map(|(_, what)| what.to_owned())
            .chain(objects)
            .chain(rest)
        {
            table.row(vec![found.bucket.clone(), what]);
        }
    }
    table
}
