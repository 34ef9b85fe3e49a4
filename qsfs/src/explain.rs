//! `qsfs explain`: describe a finding of `qsfs status` and what to do about it.

use anyhow::bail;

/// All findings: name, meaning, what to do. `docs/operations.md` lists the same names, which a test checks.
pub(crate) const FINDINGS: &[(&str, &str, &str)] = &[
    (
        "LOCATION_DOWN",
        "No backend of a location answers. Data stays readable as long as the loss budget allows; new data is stored at the \
         other locations, below policy.",
        "Start the agents of that location (`systemctl start qsfs-agent`, or `qsfs agent serve`). Repairs then return all data to policy by \
         themselves. If the location stays down for lost-after, its shards are rebuilt elsewhere. The finding stays until \
         the location returns, or `qsfs backend retire` has removed its backends.",
    ),
    (
        "NODE_DOWN",
        "No backend of one node answers, while others of its location do.",
        "Start its agent (`systemctl start qsfs-agent`, or `qsfs agent serve`), or repair the machine. After lost-after, its shards are rebuilt \
         elsewhere. The finding stays until the node returns, or `qsfs backend retire` has removed its backends.",
    ),
    (
        "BACKEND_DOWN",
        "A backend does not answer, or its agent reports that its directory or disk fails.",
        "Mount or repair its disk. The agent uses it again within a minute, even if its shards were rebuilt elsewhere. If the \
         disk is dead, `qsfs backend replace` puts a new one in its place, and `qsfs backend give-up` rebuilds its shards now. \
         The finding stays until the backend returns, or `qsfs backend retire` has removed it.",
    ),
    (
        "DRAIN_BLOCKED",
        "A backend that is being drained holds the tail of a volume whose writer is gone. The tail may have the only \
         copies of the last changes, so the backend cannot be retired.",
        "Mount the volume for writing, on another machine with --takeover; that pushes the changes. If no copy of the \
         tail can be read any more, add --discard-tail. If the volume was removed, bring it back first, or delete it \
         for good with `qsfs volume rm ID --now`.",
    ),
    (
        "AGENT_UNREACHABLE",
        "An agent sends heartbeats, but other agents cannot connect to the address of its backends: the address is wrong or \
         outdated, or a firewall blocks it. If metad cannot connect either, the backends count as down. The text says which is \
         the case.",
        "Open the port, or start the agent with the correct address: `qsfs agent serve --data DIR --advertise HOST:PORT`. Its \
         backends are used again within seconds.",
    ),
    (
        "BACKEND_UNSYNCED",
        "A backend is a 0-db that may reply before data is on its disk. If that machine loses power, acknowledged pieces can be \
         lost.",
        "Start that 0-db with --sync, then write `synced = true` below its `[[attached]]` in agent.toml of its agent, and \
         restart the agent. After a power failure of that machine, run `qsfs scrub start`.",
    ),
    (
        "BACKEND_FULL",
        "A backend has no room for further shards. New shards go to other backends.",
        "Add a backend (`qsfs agent join`), or delete data.",
    ),
    (
        "POLICY_BELOW",
        "Some datafiles survive fewer failures than the policy of their volume promises.",
        "Bring back or replace the disks, nodes or locations that the other findings name. Repairs then run by \
         themselves. `qsfs heal status` shows their progress, or what they wait for.",
    ),
    (
        "DATA_UNREADABLE",
        "Fewer than k shards of some datafiles can be reached, so these datafiles cannot be read now.",
        "Bring backends back. Nothing can be rebuilt from fewer than k shards. If the metadata was restored from a backup \
         that is older than a change of the policy, `qsfs recover --from-backends` finds the newer shards.",
    ),
    (
        "AT_RISK_AGE",
        "Data older than the push interval is not pushed yet. It exists only on the machine that mounts the volume, and in its tail.",
        "If the text shows a rate, the upload makes progress: keep your other copy until it has ended. Otherwise find out why the \
         client does not push: check its log and the state of the backends. `qsfs sync DIR --allow-degraded` pushes now.",
    ),
    (
        "TAIL_BEHIND",
        "The writer has not copied its changes to the agents for more than five seconds. If its machine is lost, so are these \
         changes.",
        "This ends by itself after a burst of writes. Otherwise check the agents and the connection, or raise --tail-rate. A \
         backend needs 1 GiB of free disk space to take a tail.",
    ),
    (
        "FSYNC_DEGRADED",
        "The volume is mounted with `--fsync remote,degrade=…`, and the tail could not be stored at two locations in that time. \
         For now, fsync waits only for the disk of the client.",
        "Bring the agents of a second location back. The mount returns to remote fsync as soon as its tail has caught up.",
    ),
    (
        "FOLLOWER_BEHIND",
        "A read-only mount or a standby shows a state that is more than 30 seconds old.",
        "The text gives the reason. Check its connection to the agents, or unmount it and mount it again.",
    ),
    (
        "STANDBY_NOT_READY",
        "A standby could not become the writer now. If the writer fails, the volume may have none, and a handover to \
         this standby is refused.",
        "The text gives the reason. After a key rotation, unmount the standby and mount it with the new recovery kit. \
         Otherwise check its log and its connection to the agents.",
    ),
    (
        "SNAPSHOT_OVERDUE",
        "The writer of a volume has not made a snapshot that the schedule demands. Recent changes are in no snapshot.",
        "The text gives the reason, if the writer knows it. Otherwise check the log and the clock of that machine. \
         `qsfs snapshot create` makes a snapshot now.",
    ),
    (
        "DRILL_FAILED",
        "The last recovery drill could not mount the volume from its kit, could not read a file, or found a difference.",
        "Run `qsfs key verify-kit` and `qsfs fsck`, repair what they find, and run `qsfs drill` again.",
    ),
    (
        "DRILL_OVERDUE",
        "A scheduled recovery drill has not run. The mount that writes the volume runs them.",
        "Mount the volume, or run `qsfs drill` on any machine with its kit. `--schedule off` ends the schedule.",
    ),
    (
        "BACKUP_NOT_STORED",
        "For ten minutes, the leader could not store the label of the cluster or a backup of the metadata on the backends.",
        "The text gives the reason. Make room on the backends, upgrade the agents, and check that the metadata nodes reach them.",
    ),
    (
        "PUSH_BLOCKED",
        "The writer cannot push, or a part of the volume is missing: contents of files, or operations in its journal. The text \
         says what.",
        "Do what the text says. Usually backends or metadata nodes are missing.",
    ),
    (
        "CLIENT_DISK_FULL",
        "The disk under the state directory of a mount is full, or data that is not pushed yet has reached the cache limit of \
         the mount. Reads still work; changes fail with ENOSPC.",
        "Free space on that disk, or find out why the mount does not push (`qsfs sync DIR`): pushed data can be deleted from \
         it. Changes then work again by themselves.",
    ),
    (
        "NO_QUORUM",
        "No majority of the metadata nodes answers. Mounts still read and write locally, but nothing can be committed.",
        "Start the missing metadata nodes (`qsfs metad serve --data DIR`).",
    ),
    (
        "METAD_DOWN",
        "A metadata node does not answer. If another one fails, the quorum may be lost.",
        "Start it again (`qsfs metad serve --data DIR`).",
    ),
    (
        "SHARDS_BAD",
        "Reads or scrubs found missing or corrupt shards. They are being rebuilt.",
        "Nothing for a few. If one backend has many, its disk is failing: run `qsfs backend drain ID --apply`.",
    ),
    (
        "STILL_COUNTING",
        "The leading metadata node is still scanning the encoding records, because it is new or because backends that hold many \
         of them changed. The counts shown are minimums.",
        "Wait. With millions of records, the scan takes some ten seconds.",
    ),
    (
        "RESILVER_WAITING",
        "Shards must be rebuilt, but something is missing. The text says what.",
        "Provide what is missing, usually backends with room at the right location.",
    ),
    (
        "HEAL_PAUSED",
        "An admin has run `qsfs heal pause`. No shard is rebuilt, moved or re-encoded, so every failure lowers what the data \
         survives, and drains do not end. The pause has no end of its own.",
        "Run `qsfs heal resume`. If repairs take too much of a link, limit them instead: `qsfs heal limit LOCATION RATE`.",
    ),
    (
        "SCRUB_PAUSED",
        "An admin has run `qsfs scrub pause`. Damage in data that nobody reads stays unnoticed, and shards that belong to no \
         record keep their space. The pause has no end of its own.",
        "Run `qsfs scrub resume`. Scrubs continue where they stopped.",
    ),
    (
        "AT_RISK_UNKNOWN",
        "The client that writes the volume has not reported for a while, so the amount of data at risk is unknown.",
        "Check that machine: is the volume still mounted, and can it reach metad? If the machine is lost, mount the volume \
         elsewhere with the recovery kit and --takeover.",
    ),
    (
        "DATA_STRANDED",
        "A former writer has changes that were neither pushed nor in the tail when it last reported. Its machine was \
         lost, its mount ended before the push, or another client took over. The text names the machine and the \
         directory.",
        "If nobody has written the volume since, mount it on that machine again. Otherwise run `qsfs cache export \
         --state-dir DIR --to TARGET` there, or `qsfs cache discard --state-dir DIR --apply` if you do not need the \
         changes. If the machine is gone for good: `qsfs cache discard --volume NAME --client ID --apply`.",
    ),
    (
        "METAD_RENEWING",
        "A metadata node does not vote yet: it has just joined, or its disk was damaged and it is copying everything from its \
         peers under a new id.",
        "Wait: it votes as soon as it has caught up. If that takes long, check its log.",
    ),
    (
        "METAD_MAJORITY",
        "One location holds a majority of the metadata voters. If it fails, nothing can be committed until it returns.",
        "Move a voter: `qsfs token create --role metad`, `qsfs metad join` at another location, then `qsfs metad remove NAME \
         --apply`.",
    ),
    (
        "METAD_FEW",
        "Fewer than three metadata nodes vote, so the loss of one stops the cluster. Usually others were removed, or the \
         cluster was restored or recovered.",
        "Add nodes, preferably each at its own location: `qsfs token create --role metad`, then `qsfs metad join` there with an \
         empty directory.",
    ),
    (
        "METAD_DISK_FULL",
        "The disk under the data directory of a metadata node is full or nearly full. Without room for its log, the node takes \
         no part in the cluster. Nothing that was acknowledged is lost.",
        "Free space on that disk; the node then continues by itself. Or stop the node, move its data directory to a larger \
         disk, and start it from there.",
    ),
    (
        "METAD_CLOCK",
        "The clocks of two metadata nodes differ by more than half a minute. Leases and the order of commits do not depend on \
         clocks. Certificates do, and a leader whose clock is a day ahead ends grace periods early.",
        "Compare `date` on these machines, and let a time service (chrony, systemd-timesyncd) correct the wrong clock.",
    ),
    (
        "METAD_VERSIONS",
        "The metadata nodes run different versions of the program. They work together, but features that only the newer one has \
         stay disabled.",
        "Finish the upgrade, one node at a time. Wait until `qsfs status` shows no other findings before each.",
    ),
    (
        "BACKUP_OLD",
        "A metadata node has not written a backup of the metadata for several hours, although it should write one every hour.",
        "Check its log and its disk. `qsfs metad backup --data DIR --to FILE` writes a backup now.",
    ),
    (
        "BACKUP_FAILING",
        "A metadata node could not write its newest backup of the metadata, or could not read it back. The text says why.",
        "Repair what the text names, usually the disk, then run `qsfs metad backup --data DIR --to FILE`.",
    ),
    (
        "BACKUP_SHRUNK",
        "The newest backup of a metadata node holds less than half the rows of the previous one. Older backups are kept in this \
         case.",
        "If volumes or much data were deleted, nothing. Otherwise copy the older files of DATA/backups to a safe place and find \
         out why; `qsfs metad verify FILE` shows what a backup holds.",
    ),
    (
        "CERTIFICATE_EXPIRES",
        "The certificate of a metadata node or an agent expires soon and was not renewed, although every process renews its own \
         when a third of its lifetime is left. After it has expired, nobody can connect to that process.",
        "Check its log for the reason. `qsfs certificate renew --data DIR` on its machine renews the certificate now. If the \
         certificate of an agent has expired: `qsfs token create --role agent`, then `qsfs certificate renew --data DIR \
         --token-file FILE`; its backends are not affected.",
    ),
    (
        "AUTHORITY_EXPIRES",
        "The certificate authority of the cluster, which bootstrap created for twenty years, expires within two years. No \
         certificate is valid for longer, so after that no process can connect to another.",
        "No command replaces the authority. Create a new cluster beside this one, copy the data of every volume to it (mount \
         both), and retire this one.",
    ),
];

/// Explains one finding, or lists all names.
pub(crate) fn run(name: Option<&str>) -> anyhow::Result<()> {
    let Some(name) = name else {
        let names: Vec<&str> = FINDINGS.iter().map(|(name, ..)| *name).collect();
        return crate::table::print(&(names.join("\n") + "\n"));
    };
    let wanted = name.to_ascii_uppercase();
    match FINDINGS.iter().find(|(known, ..)| *known == wanted) {
        Some((name, meaning, advice)) => {
            crate::table::print(&format!("{name}\n\n{meaning}\n\nWhat to do: {advice}\n"))
        }
        None => bail!("no finding is called {wanted}; `qsfs explain` lists all names"),
    }
}
