//! `qsfs s3 key`: create, list and remove the access keys of a volume.

use crate::exit::CommandError;
use crate::output::{TextTable, notice, print, print_json};
use crate::units;
use crate::volume_access::VolumeAccess;
use anyhow::Context as _;
use clap::Subcommand;
use qsfs_admin::internal::ClusterChoice;
use qsfs_admin::internal::ParseError;
use qsfs_volume::access_keys::{AccessKey, AccessKeyAction};
use qsfs_volume::control::requests;
use qsfs_volume::session::Session;

/// The context of the error if a command reaches the volume in neither way.
pub(super) const NOT_REACHED: &str = "no gateway or mount of the volume was found on this machine (give the \
    --state-dir of a gateway), and the volume cannot be opened";

#[derive(Debug, Subcommand)]
pub(crate) enum AccessKeyCommand {
    /// Create an access key, and print it with its secret
    Create {
        #[command(flatten)]
        volume: VolumeAccess,
        /// Bucket that the key opens, which need not exist yet; can be given several times
        #[arg(long, value_parser = parse_bucket, value_delimiter = ',', required_unless_present = "all_buckets")]
        bucket: Vec<String>,
        /// Let the key open all buckets, including future ones
        #[arg(long, conflicts_with = "bucket")]
        all_buckets: bool,
        /// Let the key change nothing
        #[arg(long)]
        read_only: bool,
        /// What the key is for, as shown in the list
        #[arg(long, value_name = "TEXT")]
        name: Option<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// List the access keys, without their secrets
    List {
        #[command(flatten)]
        volume: VolumeAccess,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Remove an access key; all gateways refuse it at once, and its presigned URLs too
    Rm {
        #[command(flatten)]
        volume: VolumeAccess,
        /// Id of the key
        id: String,
    },
}

pub(super) fn parse_bucket(text: &str) -> Result<String, ParseError> {
    let name = text
        .trim()
        .trim_start_matches("s3://")
        .trim_end_matches('/');
    match qsfs_s3::is_bucket_name(name) {
        true => Ok(name.to_owned()),
        false => Err(ParseError::new(
            "the name of a bucket has 3 to 63 lower-case letters, digits, dots and hyphens, and begins and ends with a \
             letter or a digit",
        )),
    }
}

pub(super) async fn run(command: AccessKeyCommand, cluster: &ClusterChoice) -> anyhow::Result<()> {
    match command {
        AccessKeyCommand::Create {
            volume,
            bucket,
            all_buckets,
            read_only,
            name,
            json,
        } => {
            let mut key = AccessKey::generate(
                name.unwrap_or_default(),
                (!all_buckets).then_some(bucket),
                read_only,
            );
            let all = carry_out(&volume, cluster, AccessKeyAction::Add(key.clone())).await?;
            key.exposed = all
                .iter()
                .any(|listed| listed.id == key.id && listed.exposed);
            if key.exposed {
                notice(
                    "warning: read-only kits can read this secret, because metad could not seal it; replace the key \
                     when all metadata nodes run version 0.8.0 or later",
                );
            }
            if json {
                return print_json("key", &key);
            }
            notice("save the secret now, because no command shows it again");
            print(&format!(
                "AWS_ACCESS_KEY_ID={}\nAWS_SECRET_ACCESS_KEY={}\n",
                key.id, key.secret
            ))
        }
        AccessKeyCommand::List { volume, json } => {
            let keys = carry_out(&volume, cluster, AccessKeyAction::List).await?;
            if json {
                print_json("keys", &keys)
            } else {
                table(keys).print()
            }
        }
        AccessKeyCommand::Rm { volume, id } => carry_out(
            &volume,
            cluster,
            AccessKeyAction::Remove(id.trim().to_uppercase()),
        )
        .await
        .map(drop),
    }
}

async fn carry_out(
    volume: &VolumeAccess,
    cluster: &ClusterChoice,
    action: AccessKeyAction,
) -> anyhow::Result<Vec<AccessKey>> {
    if let Some(mount) = volume.mount(cluster).await? {
        return Ok(mount.call(requests::AccessKeys { action }).await?);
    }
    let read_only = action == AccessKeyAction::List;
    let run = async |session: &Session| action.run_with_rules(&session.filesystem, session).await;
    let keys = volume
        .session(cluster, read_only, run)
        .await
        .context(NOT_REACHED)?;
    Ok(keys.map_err(|error| CommandError::new(error.kind(), error.to_string()))?)
}

fn table(keys: Vec<AccessKey>) -> TextTable {
    let mut table = TextTable::new(&["ID", "BUCKETS", "ACCESS", "CREATED", "NAME"]);
    for key in keys {
        let buckets = key
            .buckets
            .map_or_else(|| "(all)".to_owned(), |buckets| buckets.join(","));
        let access = if key.read_only {
            "read-only"
        } else {
            "read-write"
        };
        table.row(vec![
            key.id,
            buckets,
            access.to_owned(),
            units::date(key.created_ms),
            key.name,
        ]);
    }
    table
}
