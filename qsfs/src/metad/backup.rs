//! `qsfs metad backup | verify | restore | recover | inspect`: back up the metadata, and recover it after a
//! disaster.

use crate::output::{TextTable, print};
use crate::recover::directories;
use crate::recover::source::{LabelKeys, Sources, fetch_backup};
use crate::units;
use clap::{Args, Subcommand};
use qsfs_admin::cluster_file::ADMIN;
use qsfs_admin::internal::ClusterChoice;
use qsfs_metad::backup::{self, BackupFacts};
use qsfs_metad::internal::AuthorityReplacement;
use qsfs_metad::label::ClusterLabel;
use qsfs_metad::{RecoverOptions, Recovery, RestoreOptions, Restored};
use qsfs_proto::context::Context;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// Subcommands for backup and disaster recovery.
#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Write a backup of the node that runs on this machine
    Backup {
        /// Data directory of the running node
        #[arg(long)]
        data: PathBuf,
        /// File to write; the key of the certificate authority is written to FILE.ca-key.pem. Keep both away
        /// from this machine
        #[arg(long, value_name = "FILE")]
        to: PathBuf,
    },
    /// Check that a backup is intact, and show what it holds
    Verify {
        /// Backup to check
        file: PathBuf,
    },
    /// Start the cluster again with one node, from a backup
    Restore(RestoreArguments),
    /// Start the cluster again from a surviving node, after the majority was lost
    Recover {
        /// Data directory of the surviving node, which must be stopped
        #[arg(long)]
        data: PathBuf,
        /// Carry out the plan; without this option it is only printed
        #[arg(long)]
        apply: bool,
    },
    /// Show the log, snapshots, state and backups of a stopped node
    Inspect {
        /// Data directory of the stopped node
        #[arg(long)]
        data: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(crate) struct RestoreArguments {
    /// Backup to restore; the key of the certificate authority is read from FILE.ca-key.pem
    #[arg(required_unless_present = "from_backends")]
    file: Option<PathBuf>,
    /// Restore the newest backup on the backends, found through HOST:PORT of any agent or the directory of any backend;
    /// repeat this for each disk whose agent does not run
    #[arg(long, value_name = "SOURCE", conflicts_with = "file")]
    from_backends: Vec<String>,
    #[command(flatten)]
    keys: LabelKeys,
    #[command(flatten)]
    node: super::NodeArguments,
    /// Carry out the plan; without this option it is only printed
    #[arg(long)]
    apply: bool,
}

pub(crate) async fn run(command: BackupCommand, cluster: &ClusterChoice) -> anyhow::Result<()> {
    match command {
        BackupCommand::Backup { data, to } => {
            let facts = backup::take(&data, &to).await?;
            let key = backup::key_path(&to);
            print(&format!(
                "{}key of the certificate authority: {}\nkeep both files away from this machine, and let nobody else \
                 read them\n",
                summary(&facts),
                key.display()
            ))
        }
        BackupCommand::Verify { file } => {
            let (whole, _scratch) = full_backup(&file)?;
            let facts = backup::verify_with_key(&whole)?;
            print(&summary(&BackupFacts {
                path: file,
                ..facts
            }))
        }
        BackupCommand::Restore(arguments) => restore(arguments, cluster).await,
        BackupCommand::Recover { data, apply } => recover(data, apply, cluster).await,
        BackupCommand::Inspect { data } => {
            let mut table = TextTable::new(&["WHAT", "FOUND"]);
            for (what, found) in qsfs_metad::inspect::inspect(&data)? {
                table.row(vec![what, found]);
            }
            table.print()
        }
    }
}

fn private_directory() -> std::io::Result<TempDir> {
    tempfile::Builder::new()
        .permissions(PermissionsExt::from_mode(0o700))
        .tempdir()
}

/// Returns the full backup for a file, and the directory that has it if the file has only changes.
fn full_backup(file: &Path) -> anyhow::Result<(PathBuf, Option<TempDir>)> {
    if file.extension().is_none_or(|end| end != "changes") {
        return Ok((file.to_owned(), None));
    }
    let scratch = private_directory()?;
    Ok((
        backup::full_backup_with_key(file, scratch.path())?,
        Some(scratch),
    ))
}

fn summary(facts: &BackupFacts) -> String {
    format!(
        "{}: intact; cluster {}, up to entry {} of term {}{}, {} rows, {} volumes, {} encoding records\n",
        facts.path.display(),
        facts.cluster,
        facts.applied,
        facts.term,
        entry_time(facts.time_ms),
        facts.rows,
        facts.volumes,
        facts.records
    )
}

/// Formats the time of an entry, if the state contains it.
fn entry_time(time_ms: u64) -> String {
    match time_ms {
        0 => String::new(),
        _ => format!(" ({}, {})", units::date(time_ms), units::since(time_ms)),
    }
}

/// Describes what a restore or recovery loses: everything after the last entry.
fn loss_warning(applied: u64, time_ms: u64) -> String {
    format!(
        "everything committed after entry {applied}{} is lost: commits of datafiles (their data is unreachable until \
         the clients that still have it push it again), leases, tokens, settings\n\
         never start the other nodes of the old cluster again: the new cluster cannot use their data directories\n",
        entry_time(time_ms)
    )
}

async fn restore(arguments: RestoreArguments, cluster: &ClusterChoice) -> anyhow::Result<()> {
    let (mut file, _whole) = full_backup(&arguments.file.clone().unwrap_or_default())?;
    let scratch = private_directory();
    let _kept_until_the_end = match &arguments.from_backends[..] {
        given @ [_, ..] => {
            let sources = Sources::find(given)?;
            let label = arguments.keys.open(&sources, cluster).await?;
            let scratch = scratch?;
            file = scratch.path().join("backup");
            let index = scratch.path().join("index");
            let backends = label.backends()?;
            let clients = directories::clients(&label, &backends, &sources.directories, &index);
            fetch_backup(&label, &clients.await?, &file).await?;
            warn_of_new_address(&label, &arguments.node)?;
            Some(scratch)
        }
        [] => {
            arguments
                .keys
                .check_authority(&backup::setup_of(&file)?, cluster)
                .await?;
            None
        }
    };
    let (mut facts, living) = qsfs_metad::look_at_backup(&file).await?;
    facts.path = arguments.file.clone().unwrap_or(facts.path);
    let living = match living.as_slice() {
        [] => String::new(),
        living => format!(
            "WARNING: this cluster is running: its metadata nodes at {} answer and have a leader. A restore creates \
             a second cluster with the same id: clients and agents that reach both may use either, and neither knows \
             what the other commits\n",
            living.join(", ")
        ),
    };
    print(&format!(
        "{}{}{living}",
        summary(&facts),
        loss_warning(facts.applied, facts.time_ms)
    ))?;
    if !arguments.apply {
        return print("nothing was changed; run this again with --apply to carry it out\n");
    }
    apply(file, &arguments.node, &arguments.keys, cluster).await
}

/// Warns if the new node has none of the former addresses, because agents and kits know only the addresses of the lost
/// nodes.
pub(crate) fn warn_of_new_address(
    label: &ClusterLabel,
    node: &super::NodeArguments,
) -> anyhow::Result<()> {
    let addresses = node.addresses(None);
    let address = addresses
        .advertise
        .unwrap_or_else(|| addresses.listen.to_string());
    let known: Vec<_> = label
        .state()
        .members()?
        .into_iter()
        .map(|member| member.address)
        .collect();
    if known.contains(&address) {
        return Ok(());
    }
    let own = match address.parse::<std::net::SocketAddr>() {
        Ok(listen) if listen.ip().is_unspecified() => "the address of this machine",
        _ => &address,
    };
    print(&format!(
        "the agents look for metadata nodes at {}: use one of these addresses, or add {own} to `metad` in their \
         agent.toml and restart them\n",
        known.join(", ")
    ))
}

/// Creates the first node from a backup.
pub(crate) async fn apply(
    backup: PathBuf,
    node: &super::NodeArguments,
    keys: &LabelKeys,
    cluster: &ClusterChoice,
) -> anyhow::Result<()> {
    let data = node.data();
    let addresses = node.addresses(None);
    let mut restored = qsfs_metad::restore(RestoreOptions {
        backup,
        name: node.name.clone(),
        location: node.location.clone(),
        listen: addresses.listen.to_string(),
        advertise: addresses.advertise,
        data: node.data(),
    })
    .await?;
    if let Some(signatures) = keys.replace_authority {
        let replacement = AuthorityReplacement::prepare(&data)?;
        let signatures = signatures.unwrap_or(replacement.former.signatures);
        let (new, tokens) = replacement.apply(signatures).await?;
        restored.tokens = tokens;
        let admin = qsfs_metad::authority(&data)?.issue(ADMIN.0, ADMIN.1)?;
        restored.context = restored.context.with_identity(admin);
        print(&format!(
            "the cluster has the {new}; run `qsfs certificate follow` on every other machine. The list below also \
             has tokens for the agents\n"
        ))?;
    }
    begun(&restored, &data, cluster)
}

async fn recover(data: PathBuf, apply: bool, cluster: &ClusterChoice) -> anyhow::Result<()> {
    let options = RecoverOptions {
        data: data.clone(),
        apply,
    };
    match qsfs_metad::recover(options).await? {
        Recovery::Plan {
            name,
            applied,
            term,
            time_ms,
            interrupted,
            short,
        } => {
            let begun = match interrupted {
                true => {
                    "a recovery was started here and interrupted: no metad runs on this directory until it is \
                     completed\n"
                }
                false => "",
            };
            let short = short.map_or_else(String::new, |short| {
                format!(
                    "WARNING: {short}. Another node or a backup may hold more: check with `qsfs metad inspect --data \
                     DIR` and `qsfs metad verify FILE`, and use the one with the latest entry\n"
                )
            });
            print(&format!(
                "{begun}{short}{name} holds everything up to entry {applied} of term {term}{}\n{}nothing was \
                 changed; run this again with --apply to carry it out\n",
                entry_time(time_ms),
                loss_warning(applied, time_ms)
            ))
        }
        Recovery::Done(restored) => {
            let facts = &restored.facts;
            print(&format!(
                "the cluster starts again with everything up to entry {} of term {}{}\n{}",
                facts.applied,
                facts.term,
                entry_time(facts.time_ms),
                loss_warning(facts.applied, facts.time_ms)
            ))?;
            begun(&restored, &data, cluster)
        }
    }
}

fn begun(restored: &Restored, data: &Path, cluster: &ClusterChoice) -> anyhow::Result<()> {
    let mut file = super::cluster_file(cluster, data);
    // The environment may point to the cluster file of another cluster. Keep that file, and write to the data directory
    // instead.
    if cluster.file().is_none()
        && Context::load(&file).is_ok_and(|old| old.cluster() != restored.context.cluster())
    {
        file = data.join(super::CLUSTER_FILE);
    }
    restored.context.save(&file)?;
    let mut text =
        String::from("join tokens for the other metadata nodes, each valid for one use:\n");
    for token in &restored.tokens {
        text.push_str(&format!("{} {token}\n", token.role()));
    }
    if cluster.file().is_none() && file == data.join(super::CLUSTER_FILE) {
        text.push_str(&super::save_user_copy(&restored.context));
    }
    let start = match data == Path::new(super::DATA_DIR) && qsfs_admin::internal::has_systemd() {
        true => "systemctl enable --now qsfs-metad".to_owned(),
        false => format!("qsfs metad serve --data {}", data.display()),
    };
    text.push_str(&format!(
        "to start this node: {start}\ncluster file: {}\n",
        file.display()
    ));
    print(&text)
}
