//! `qsfs zdb import`: copy all namespaces of a running 0-db.

use super::{ListenArgument, read_password};
use crate::output::{TextTable, print};
use crate::progress;
use crate::units;
use anyhow::{Context as _, bail};
use clap::Args;
use qsfs_admin::CommandError;
use qsfs_proto::ErrorKind;
use qsfs_zdb::client::Password;
use qsfs_zdb::data_dir;
use qsfs_zdb::engine::{Engine, EngineError, EngineOptions, Mode, SyncPolicy};
use qsfs_zdb::import::{Import, ImportError, ImportOptions, ImportProgress, Imported};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Maximum number of damaged keys that a message lists.
const NAMED_KEYS_MAX: usize = 10;
const SYNC_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(crate) struct ImportArguments {
    /// Address or socket of the running 0-db to copy; it is only read
    #[arg(value_name = "ADDRESS:PORT|unix:PATH")]
    source: ListenArgument,
    /// Data directory to copy to; it must be new, or hold an earlier import from the same source
    #[arg(long, value_name = "DIR", value_parser = super::parse_local_dir)]
    data: PathBuf,
    /// File with the admin password of the source, if it has one; only the admin can read the passwords of
    /// namespaces
    #[arg(long, value_name = "FILE")]
    admin_file: Option<PathBuf>,
    /// TOML file with namespace passwords that the source does not reveal, one per line: "NAME" = "PASSWORD"
    #[arg(long, value_name = "FILE")]
    passwords: Option<PathBuf>,
    /// Succeed even if values are damaged at the source: readable ones are copied as they are, others are
    /// skipped
    #[arg(long)]
    accept_damaged: bool,
}

/// Copies all namespaces, and fails if the copy is incomplete.
pub(super) async fn run(arguments: ImportArguments) -> anyhow::Result<()> {
    let source = arguments.source.to_string();
    let data = &arguments.data;
    let import = plan(&arguments).await?;
    data_dir::begin_import(data, &source)?;
    let imported = copy(&import, data).await;
    let imported = imported.with_context(|| {
        format!(
            "copying {source} to {} (run this command again to continue)",
            data.display()
        )
    })?;
    report(&imported, arguments.accept_damaged)?;
    let findings = findings(&imported, &source, arguments.accept_damaged);
    if !findings.is_empty() {
        return Err(CommandError::new(ErrorKind::FindingsRemain, findings.join("\nqsfs: ")).into());
    }
    data_dir::end_import(data, &source)?;
    let protect = if import.protects_default() {
        " --protect --admin-file FILE"
    } else {
        ""
    };
    print(&format!(
        "copied all of {source} to {data}\n\
         to copy later changes, run this command again\n\
         to use the copy: qsfs zdb serve --data {data}{protect}\n",
        data = data.display()
    ))
}

async fn plan(arguments: &ImportArguments) -> anyhow::Result<Import> {
    let endpoint = match &arguments.source {
        ListenArgument::Tcp(address) => address.clone(),
        ListenArgument::Unix(path) => {
            let path = std::path::absolute(path).context("finding the socket")?;
            path.display().to_string()
        }
    };
    let admin = match &arguments.admin_file {
        Some(file) => Some(read_password(file)?),
        None => None,
    };
    let passwords = match &arguments.passwords {
        Some(file) => read_passwords(file)?,
        None => BTreeMap::new(),
    };
    let planned = Import::plan(ImportOptions {
        endpoint,
        admin,
        passwords,
        accept_damaged: arguments.accept_damaged,
    });
    match planned.await {
        Err(unknown @ ImportError::Passwords { .. }) => bail!(
            "{unknown}\n\
             the admin of the source can read them: give --admin-file FILE. Otherwise write them to a file, one \
             line `\"NAME\" = \"PASSWORD\"` per namespace, and give it with --passwords FILE"
        ),
        planned => {
            planned.with_context(|| format!("listing the namespaces of {}", arguments.source))
        }
    }
}

fn read_passwords(file: &Path) -> anyhow::Result<BTreeMap<String, Password>> {
    let text = fs::read_to_string(file)
        .with_context(|| format!("reading passwords from {}", file.display()))?;
    // Do not show the TOML error: it quotes the line, which contains a password.
    let Ok(passwords) = toml::from_str::<BTreeMap<String, String>>(&text) else {
        bail!(
            "{} must contain one line `\"NAME\" = \"PASSWORD\"` per namespace",
            file.display()
        );
    };
    let passwords = passwords.into_iter();
    Ok(passwords
        .map(|(name, password)| (name, Password::new(password)))
        .collect())
}

async fn copy(import: &Import, data: &Path) -> anyhow::Result<Vec<Imported>> {
    let options = EngineOptions {
        root: Some(data_dir::namespaces(data)),
        // Each namespace is synced when it is complete. After a crash, incomplete ones are copied again.
        sync: SyncPolicy::Interval(SYNC_EVERY),
        ..EngineOptions::default()
    };
    let opening = tokio::task::spawn_blocking(move || Engine::open(options));
    let engine = opening.await.context("opening the copy")??;
    let bar = progress::bytes("");
    let on = |now: ImportProgress<'_>| match now {
        ImportProgress::Copying(name, bytes) => {
            bar.reset();
            bar.set_length(bytes);
            bar.set_message(format!("copying {name}"));
        }
        ImportProgress::Comparing(name, bytes) => {
            bar.reset();
            bar.set_length(bytes);
            bar.set_message(format!("comparing {name}"));
        }
        ImportProgress::Done(bytes) => bar.inc(bytes),
    };
    let imported = import.run(&engine, &on).await;
    bar.finish_and_clear();
    tokio::task::spawn_blocking(move || engine.close())
        .await
        .context("closing the copy")?;
    match imported {
        Err(ImportError::Engine(EngineError::NoSpace)) => bail!(
            "the disk is full: the copy needs {}",
            units::bytes(import.bytes())
        ),
        imported => Ok(imported?),
    }
}

fn report(imported: &[Imported], accept_damaged: bool) -> anyhow::Result<()> {
    let mut table = TextTable::new(&["NAMESPACE", "MODE", "KEYS", "BYTES", "SETTINGS"]);
    for one in imported {
        let settings = &one.settings;
        let maxsize = format!("maxsize {}", settings.maxsize_bytes);
        let notes = [
            (settings.password.is_some(), "password"),
            (!settings.public, "private"),
            (settings.worm, "worm"),
            (settings.maxsize_bytes > 0, maxsize.as_str()),
            (settings.locked, "locked"),
        ];
        let notes: Vec<&str> = notes
            .iter()
            .filter(|(holds, _)| *holds)
            .map(|(_, note)| *note)
            .collect();
        let mode = match settings.mode {
            Mode::User => "user",
            Mode::Sequential => "seq",
        };
        table.row(vec![
            one.name.clone(),
            mode.to_owned(),
            one.keys.to_string(),
            units::bytes(one.bytes),
            notes.join(", "),
        ]);
    }
    table.print()?;
    for one in imported
        .iter()
        .filter(|one| accept_damaged && !one.damaged.is_empty())
    {
        print(&format!("{}\n", damage(one)))?;
    }
    for one in imported.iter().filter(|one| one.settings.locked) {
        print(&format!(
            "{name} is locked, as at the source; `NSSET {name} lock 0` unlocks it\n",
            name = one.name
        ))?;
    }
    Ok(())
}

/// Reasons why the copy is incomplete.
fn findings(imported: &[Imported], source: &str, accept_damaged: bool) -> Vec<String> {
    let mut findings = Vec::new();
    for one in imported {
        let name = &one.name;
        if one.changed > 0 {
            findings.push(format!(
                "{name} was written to while it was copied: {} keys have changed. Stop the programs that write to \
                 {source}, then run this command again to copy the changes",
                one.changed
            ));
        } else if one.unlisted > 0 {
            findings.push(format!(
                "{name} has {} keys that {source} counts but does not list: its index is damaged, or it was written \
                 to just now. Run this command again; if they are still missing, restart the source so that it reads \
                 its index again",
                one.unlisted
            ));
        }
        if !one.damaged.is_empty() && !accept_damaged {
            findings.push(format!(
                "{}, and were not copied. Set or delete them there and run this command again, or add --accept-damaged",
                damage(one)
            ));
        }
    }
    findings
}

fn damage(one: &Imported) -> String {
    let keys = one.damaged.iter().take(NAMED_KEYS_MAX);
    let mut keys: Vec<String> = keys.map(|key| key.escape_ascii().to_string()).collect();
    if one.damaged.len() > NAMED_KEYS_MAX {
        keys.push("...".to_owned());
    }
    format!(
        "{} values of {} are damaged at the source ({})",
        one.damaged.len(),
        one.name,
        keys.join(", ")
    )
}
