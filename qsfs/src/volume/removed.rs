//! Removed volumes: `qsfs volume rm`, `undelete` and `list --deleted`.

use crate::exit::CommandError;
use crate::output::{TextTable, print, print_json};
use crate::units;
use anyhow::bail;
use qsfs_admin::connection::ClusterConnection;
use qsfs_admin::saved_kit;
use qsfs_proto::ErrorKind;
use qsfs_proto::api::{MetadError, Mutation, RemovedVolume, Volume};
use qsfs_zstor::id::VolumeName;
use serde_json::json;

/// How `qsfs volume rm` deletes a volume.
#[derive(Debug, Clone, Copy)]
pub(super) struct Removal {
    /// Delete the volume at once, without the time in which it can be brought back.
    pub(super) now: bool,
    pub(super) apply: bool,
}

/// Prints the removed volumes that can be brought back.
pub(super) async fn list(connection: &ClusterConnection, json: bool) -> anyhow::Result<()> {
    let removed = connection.client().removed_volumes().await?.volumes;
    if json {
        let rows = removed.iter().map(|removed| {
            json!({
                "name": removed.volume.name,
                "id": removed.volume.id.to_string(),
                "bytes": removed.bytes,
                "removed_ms": removed.removed_ms,
                "delete_ms": removed.delete_ms,
            })
        });
        return print_json("deleted_volumes", &rows.collect::<Vec<_>>());
    }
    table(&removed).print()
}

fn table(removed: &[RemovedVolume]) -> TextTable {
    let mut table = TextTable::new(&["VOLUME", "ID", "BYTES", "REMOVED", "DELETED FOR GOOD"]);
    for removed in removed {
        table.row(vec![
            removed.volume.name.to_string(),
            removed.volume.id.to_string(),
            units::bytes(removed.bytes),
            units::date(removed.removed_ms),
            units::date(removed.delete_ms),
        ]);
    }
    table
}

/// The removed volume with this name or id. If there are several, the error lists their ids.
async fn find(connection: &ClusterConnection, wanted: &str) -> anyhow::Result<RemovedVolume> {
    let mut removed = connection.client().removed_volumes().await?.volumes;
    if removed.iter().any(|r| r.volume.name.as_str() == wanted) {
        removed.retain(|r| r.volume.name.as_str() == wanted);
    } else {
        removed.retain(|r| r.volume.id.to_string() == wanted);
    }
    if removed.len() > 1 {
        bail!(
            "{} removed volumes had the name {wanted}; give the id of one of them:\n{}",
            removed.len(),
            table(&removed).render()
        );
    }
    let missing = || {
        MetadError::NoSuchVolume(format!(
            "{wanted}; `qsfs volume list --deleted` lists the removed ones"
        ))
    };
    Ok(removed.pop().ok_or_else(missing)?)
}

/// Brings a removed volume back.
pub(super) async fn undelete(
    connection: &ClusterConnection,
    wanted: &str,
    new_name: Option<&VolumeName>,
) -> anyhow::Result<()> {
    let removed = find(connection, wanted).await?;
    let old = removed.volume;
    let name = new_name.unwrap_or(&old.name);
    let undelete = Mutation::UndeleteVolume {
        volume: old.id,
        name: name.clone(),
    };
    match connection.client().mutate(undelete).await {
        Err(MetadError::Exists(_)) => bail!(
            "there is another volume {name}; bring the removed one back under a new name: qsfs volume undelete {} \
             --as NEWNAME",
            old.id
        ),
        undeleted => undeleted?,
    };
    let has_kit = match saved_kit::restore(&connection.state_dir()?, &old, name) {
        Ok(has_kit) => has_kit,
        Err(error) => {
            tracing::warn!("cannot find the saved recovery kit: {error:#}");
            false
        }
    };
    let kit = if has_kit { "" } else { " --kit FILE" };
    print(&format!(
        "volume {name} is back with {}; mount it with: qsfs mount {name} DIR{kit}\n",
        units::bytes(removed.bytes)
    ))
}

/// Removes a volume, or deletes a removed one for good.
pub(super) async fn remove(
    connection: &ClusterConnection,
    wanted: &str,
    removal: Removal,
) -> anyhow::Result<()> {
    let named = match wanted.parse::<VolumeName>() {
        Ok(name) => connection.client().volume(&name).await,
        Err(_) => Err(MetadError::NoSuchVolume(wanted.to_owned())),
    };
    match named {
        Ok(volume) => remove_existing(connection, &volume, removal).await,
        Err(MetadError::NoSuchVolume(_)) => {
            let removed = find(connection, wanted).await?;
            purge(connection, &removed, removal).await
        }
        Err(error) => Err(error.into()),
    }
}

async fn remove_existing(
    connection: &ClusterConnection,
    volume: &Volume,
    Removal { now, apply }: Removal,
) -> anyhow::Result<()> {
    let id = volume.id;
    let name = &volume.name;
    if let Some(lease) = &volume.lease
        && lease.expires_ms > connection.client().clock().dating_ms()
    {
        let text = format!(
            "volume {name} is held by {}; run `qsfs umount` there first. If that machine is gone, its lease ends {}",
            lease.holder,
            units::until(lease.expires_ms)
        );
        return Err(CommandError::new(ErrorKind::Held, text).into());
    }
    let status = connection.client().status().await?;
    let bytes = status
        .volumes
        .iter()
        .find(|candidate| candidate.name == name.as_str())
        .map_or(0, |volume| volume.bytes);
    let bytes = units::bytes(bytes);
    let retain_ms = connection.client().retention(id).await?.retain_ms;
    if now && retain_ms == 0 {
        if !apply {
            return print(&format!(
                "would delete volume {name} with {bytes} for good, at once; run this again with --apply to carry it \
                 out\n"
            ));
        }
        let delete = Mutation::DeleteVolume { volume: id };
        connection.apply(delete).await?;
        return print(&deleted(name));
    }
    let grace_ms = match now {
        true => 0,
        false => connection.client().removed_volumes().await?.grace_ms,
    };
    let grace = match retain_ms > grace_ms {
        true => format!("its retention of {}", units::seconds(retain_ms / 1_000)),
        false => units::seconds(grace_ms / 1_000),
    };
    if !apply {
        return print(&format!(
            "would remove volume {name} with {bytes}. Its data is deleted for good after {grace}; until then,\n\
             `qsfs volume undelete {name}` brings it back. Run this again with --apply to carry it out\n"
        ));
    }
    let remove = match now {
        true => Mutation::DeleteVolume { volume: id },
        false => Mutation::RemoveVolume { volume: id },
    };
    connection.apply(remove).await?;
    print(&format!(
        "volume {name} removed; its data is deleted for good after {grace}. To bring it back until then:\n\
         qsfs volume undelete {id}\n"
    ))
}

async fn purge(
    connection: &ClusterConnection,
    removed: &RemovedVolume,
    Removal { now, apply }: Removal,
) -> anyhow::Result<()> {
    let Volume { id, name, .. } = &removed.volume;
    let when = units::date(removed.removed_ms);
    if !now {
        let text = format!(
            "{name} was removed on {when}; add --now to delete it for good before its grace is over"
        );
        return Err(MetadError::NoSuchVolume(text).into());
    }
    let retained_until_ms =
        removed.removed_ms + connection.client().retention(*id).await?.retain_ms;
    let waits = retained_until_ms > removed.removed_ms.max(units::now_ms());
    let later = match waits {
        true => format!(
            " when its retention has run out, at {}",
            units::date(retained_until_ms)
        ),
        false => String::new(),
    };
    if !apply {
        return print(&format!(
            "would delete volume {name} ({id}), removed on {when}, with {} for good{later}; run this again with \
             --apply to carry it out\n",
            units::bytes(removed.bytes)
        ));
    }
    connection
        .apply(Mutation::PurgeVolume { volume: *id })
        .await?;
    match waits {
        true => print(&format!("volume {name} is deleted for good{later}\n")),
        false => print(&deleted(name)),
    }
}

fn deleted(name: &VolumeName) -> String {
    format!(
        "volume {name} deleted; its data is removed from the backends after the tombstone grace\n"
    )
}
