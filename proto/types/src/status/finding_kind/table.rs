//! The table of all findings. `qsfs explain`, the web page and `docs/reference/findings.md` show these texts.
//!
//! Commands and flags stand between backticks. "The text" is [`Finding::text`](crate::status::Finding::text).

/// The section of the manual that lists a finding.
#[cfg(test)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ManualSection {
    Storage,
    Data,
    Metadata,
}

/// Defines [`FindingKind`] from one entry per finding, so that no finding can lack its texts or be left out of `ALL`.
macro_rules! findings {
    ($($variant:ident {
        name: $name:literal,
        section: $section:ident,
        meaning: $meaning:literal,
        advice: $advice:literal,
    })*) => {
        /// The kind of problem that a [`Finding`](crate::status::Finding) reports. Its JSON form is its name.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
        #[non_exhaustive]
        pub enum FindingKind {
            $(
                #[doc = $meaning]
                #[serde(rename = $name)]
                $variant,
            )*
        }

        impl FindingKind {
            /// All kinds, in the order in which `qsfs explain` lists them.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// Returns the name that scripts and alerts rely on, such as `LOCATION_DOWN`.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }

            /// Returns what has happened, and what follows from it.
            pub const fn meaning(self) -> &'static str {
                match self {
                    $(Self::$variant => $meaning,)*
                }
            }

            /// Returns what the operator should do.
            pub const fn advice(self) -> &'static str {
                match self {
                    $(Self::$variant => $advice,)*
                }
            }

            #[cfg(test)]
            pub(super) const fn section(self) -> ManualSection {
                match self {
                    $(Self::$variant => ManualSection::$section,)*
                }
            }
        }
    };
}

findings! {
    LocationDown {
        name: "LOCATION_DOWN",
        section: Storage,
        meaning: "No backend of a location answers. Data stays readable as long as the loss budget allows; new data is \
            stored at the other locations, below policy.",
        advice: "Start the agents of that location (`systemctl start qsfs-agent`, or `qsfs agent serve`). Repairs then \
            return all data to policy automatically. If the location stays down for `--lost-after`, its shards are \
            rebuilt elsewhere. If it is gone for good, remove its backends with `qsfs backend retire`. The finding \
            stays until you do that or the location returns.",
    }
    NodeDown {
        name: "NODE_DOWN",
        section: Storage,
        meaning: "No backend of one node answers, while other backends of its location do.",
        advice: "Start its agent (`systemctl start qsfs-agent`, or `qsfs agent serve`), or repair the machine. After \
            `--lost-after`, its shards are rebuilt elsewhere. If the node is gone for good, remove its backends with \
            `qsfs backend retire`. The finding stays until you do that or the node returns.",
    }
    BackendDown {
        name: "BACKEND_DOWN",
        section: Storage,
        meaning: "A backend does not answer, or its agent reports that its directory or disk fails.",
        advice: "Mount or repair its disk. The agent uses the disk again automatically within a minute, even if its \
            shards were rebuilt elsewhere. If the disk is dead, `qsfs backend replace` puts a new one in its place, \
            and `qsfs backend give-up` rebuilds its shards now. The finding stays until the backend returns, or `qsfs \
            backend retire` has removed it.",
    }
    DrainBlocked {
        name: "DRAIN_BLOCKED",
        section: Storage,
        meaning: "A backend that is being drained holds the tail of a volume whose writer is gone. The tail may have \
            the only copies of the last changes, so the backend cannot be retired.",
        advice: "Mount the volume for writing, on another machine with `--takeover`; that pushes the changes. If no \
            copy of the tail can be read any more, add `--discard-tail`. If the volume was removed, bring it back \
            first, or delete it for good with `qsfs volume rm ID --now`.",
    }
    AgentUnreachable {
        name: "AGENT_UNREACHABLE",
        section: Storage,
        meaning: "An agent sends heartbeats, but other agents cannot connect to the address of its backends: the \
            address is wrong or outdated, or a firewall blocks it. If metad cannot connect either, the backends count \
            as down. The text says which is the case.",
        advice: "Open the port, or start the agent with the correct address: `qsfs agent serve --data DIR --advertise \
            HOST:PORT`. Its backends are used again within seconds.",
    }
    BackendUnsynced {
        name: "BACKEND_UNSYNCED",
        section: Storage,
        meaning: "A backend is an attached 0-db that may reply before data is on its disk. If that machine loses \
            power, acknowledged pieces can be lost.",
        advice: "Start that 0-db with `--sync`, then write `synced = true` below its `[[attached]]` in the \
            `agent.toml` of its agent, and restart the agent. After a power failure of that machine, run `qsfs scrub \
            start`.",
    }
    BackendFull {
        name: "BACKEND_FULL",
        section: Storage,
        meaning: "A backend has no room for further shards. New shards go to other backends.",
        advice: "Add a backend (`qsfs agent join`), or delete data.",
    }
    SpaceRunsOut {
        name: "SPACE_RUNS_OUT",
        section: Storage,
        meaning: "The backends will be full within 30 days if the stored data grows as it did in the last 30 days.",
        advice: "Get more disks now, and add them with `qsfs agent join`, or delete data. The finding also ends when \
            the growth slows down, as it does after a first upload.",
    }
    PolicyBelow {
        name: "POLICY_BELOW",
        section: Data,
        meaning: "Some datafiles survive fewer failures than the policy of their volume promises.",
        advice: "Bring back or replace the disks, nodes or locations that the other findings report. Repairs then run \
            automatically. `qsfs heal status` shows their progress, or what they wait for.",
    }
    DataUnreadable {
        name: "DATA_UNREADABLE",
        section: Data,
        meaning: "Fewer than k shards of some datafiles can be reached, so these datafiles cannot be read now.",
        advice: "Bring backends back. Nothing can be rebuilt from fewer than k shards. If the metadata was restored \
            from a backup that is older than a change of the policy, `qsfs recover --from-backends` finds the newer \
            shards.",
    }
    AtRiskAge {
        name: "AT_RISK_AGE",
        section: Data,
        meaning: "Data has not been pushed for five minutes longer than the push interval. It exists only on the \
            machine that mounts the volume, and in the tail of the volume.",
        advice: "If the text shows a rate, the upload makes progress: keep your other copy until it has ended. \
            Otherwise find out why the client does not push: check its log and the state of the backends. `qsfs sync \
            DIR --allow-degraded` pushes now.",
    }
    TailBehind {
        name: "TAIL_BEHIND",
        section: Data,
        meaning: "The writer has not copied its changes to the agents for more than five seconds. If its machine is \
            lost, so are these changes.",
        advice: "This ends when a burst of writes is over. Otherwise check the agents and the connection, or raise \
            `--tail-rate`. A backend needs 1 GiB of free disk space to take a tail.",
    }
    FsyncDegraded {
        name: "FSYNC_DEGRADED",
        section: Data,
        meaning: "The volume is mounted with `--fsync remote,degrade=…`, and the tail could not be stored at two \
            locations in that time. For now, fsync waits only for the disk of the client.",
        advice: "Bring the agents of a second location back. The mount returns to remote fsync as soon as its tail has \
            caught up.",
    }
    FollowerBehind {
        name: "FOLLOWER_BEHIND",
        section: Data,
        meaning: "A follower (a read-only mount) or a standby shows a state that is more than 30 seconds old.",
        advice: "The text gives the reason. Check the connection of that mount to the agents, or unmount it and mount \
            it again.",
    }
    StandbyNotReady {
        name: "STANDBY_NOT_READY",
        section: Data,
        meaning: "A standby or a shared mount could not become the writer now, for example after a key rotation. If \
            the writer fails, the volume may have no writer, and a handover to this mount is refused.",
        advice: "The text gives the reason; usually the volume must be mounted again on that machine. After a key \
            rotation, unmount it and mount it with the new recovery kit. Otherwise check the log of that mount and its \
            connection to the agents.",
    }
    SharedMountBlocked {
        name: "SHARED_MOUNT_BLOCKED",
        section: Data,
        meaning: "Programs on a shared mount wait or fail, usually because the mount cannot reach the leading mount. \
            The text names the mount and gives the reason.",
        advice: "This ends within seconds if another mount is taking over. Otherwise check that this mount and the \
            leading mount reach the agents and the metadata nodes: run `qsfs doctor` on both machines. After a key \
            rotation, unmount the volume and mount it with the new recovery kit.",
    }
    SnapshotOverdue {
        name: "SNAPSHOT_OVERDUE",
        section: Data,
        meaning: "The writer of a volume has not made a snapshot that the schedule demands. Recent changes are in no \
            snapshot.",
        advice: "The text gives the reason, if the writer knows it. Otherwise check the log and the clock of the \
            writer. `qsfs snapshot create` makes a snapshot now.",
    }
    DrillFailed {
        name: "DRILL_FAILED",
        section: Data,
        meaning: "The last recovery drill could not mount the volume from its kit, could not read a file, or found a \
            difference.",
        advice: "Run `qsfs key verify-kit` and `qsfs fsck`, repair what they find, and run `qsfs drill` again.",
    }
    DrillOverdue {
        name: "DRILL_OVERDUE",
        section: Data,
        meaning: "A scheduled recovery drill is late by a day, or by its interval if that is shorter. The mount that \
            writes the volume runs the drills.",
        advice: "Mount the volume for writing, or run `qsfs drill` on any machine with the recovery kit. `--schedule \
            off` ends the schedule.",
    }
    BackupNotStored {
        name: "BACKUP_NOT_STORED",
        section: Metadata,
        meaning: "For ten minutes, the leader could not store the label of the cluster or a backup of the metadata on \
            the backends.",
        advice: "The text gives the reason. Bring backends back, make room on them, or upgrade the agents. Check that \
            the metadata nodes reach the agents.",
    }
    PushBlocked {
        name: "PUSH_BLOCKED",
        section: Data,
        meaning: "The writer cannot push, or a part of the volume is missing: contents of files, or operations in its \
            journal. The text says what.",
        advice: "Do what the text says. Usually backends or metadata nodes are missing.",
    }
    ClientDiskFull {
        name: "CLIENT_DISK_FULL",
        section: Data,
        meaning: "The disk under the state directory of a mount is full, or data that is not pushed yet has reached \
            the cache limit of the mount. Reads still work; changes fail with ENOSPC.",
        advice: "Free space on that disk, or find out why the mount does not push (`qsfs sync DIR`): pushed data can \
            be deleted from the disk. Changes work again as soon as there is room.",
    }
    NoQuorum {
        name: "NO_QUORUM",
        section: Metadata,
        meaning: "No majority of the metadata nodes answers. Mounts still read and write locally, but nothing can be \
            committed. The status shows what one node knows.",
        advice: "Start the missing metadata nodes (`qsfs metad serve --data DIR`). If they are lost for good, recover \
            the cluster as the manual describes.",
    }
    MetadDown {
        name: "METAD_DOWN",
        section: Metadata,
        meaning: "A metadata node does not answer. If another one fails, the quorum may be lost.",
        advice: "Start it again (`qsfs metad serve --data DIR`), or check its log.",
    }
    ShardsBad {
        name: "SHARDS_BAD",
        section: Storage,
        meaning: "Reads or scrubs found missing or corrupt shards. They are being rebuilt.",
        advice: "A few bad shards need no action. If one backend has many, its disk is failing: run `qsfs backend \
            drain ID --apply`.",
    }
    StillCounting {
        name: "STILL_COUNTING",
        section: Data,
        meaning: "The leading metadata node is still scanning the encoding records, because it was just elected or \
            because backends with many shards have changed. The counts shown are minimums.",
        advice: "Wait some seconds. With millions of records, the scan takes some ten seconds.",
    }
    ResilverWaiting {
        name: "RESILVER_WAITING",
        section: Storage,
        meaning: "Shards must be rebuilt, but something is missing. The text says what.",
        advice: "Provide what is missing, usually backends with room at the right location.",
    }
    HealPaused {
        name: "HEAL_PAUSED",
        section: Storage,
        meaning: "An admin has run `qsfs heal pause`. No shard is rebuilt, moved or re-encoded, so every failure \
            lowers what the data survives, and drains do not end. The pause lasts until an admin ends it.",
        advice: "Run `qsfs heal resume`. If repairs take too much of a link, limit them instead: `qsfs heal limit \
            LOCATION RATE`.",
    }
    ScrubPaused {
        name: "SCRUB_PAUSED",
        section: Storage,
        meaning: "An admin has run `qsfs scrub pause`. Only reads find damage, so damage in data that nobody reads \
            stays unnoticed. Shards that belong to no record keep their space. The pause lasts until an admin ends \
            it.",
        advice: "Run `qsfs scrub resume`. Scrubs continue where they stopped.",
    }
    AtRiskUnknown {
        name: "AT_RISK_UNKNOWN",
        section: Data,
        meaning: "The client that writes the volume has not reported for a while, so the amount of data at risk is \
            unknown.",
        advice: "Check that machine: is the volume still mounted, and can it reach metad? If the machine is lost, \
            mount the volume elsewhere with the recovery kit and `--takeover`.",
    }
    UnusualChange {
        name: "UNUSUAL_CHANGE",
        section: Data,
        meaning: "A quarter or more of a volume with retention was overwritten, removed or released within an hour. \
            Ransomware does that, and so does a large clean-up. The subject is the last retained state before it. The \
            finding ends after three days, or with a rollback to that state or an earlier one.",
        advice: "No action is needed if the change was intended. Otherwise follow \"After an attack\" in the manual. \
            `qsfs mount SUBJECT DIR` shows the state before the change.",
    }
    ProtectionEnding {
        name: "PROTECTION_ENDING",
        section: Data,
        meaning: "An admin has asked for a shorter retention or a shorter grace, or has removed a volume with \
            retention. The request takes effect when the retention has run out. The text says when.",
        advice: "No action is needed if the request was intended. Otherwise `qsfs audit` shows who made it. To cancel \
            it, set the former value again, or run `qsfs volume undelete NAME`.",
    }
    DataStranded {
        name: "DATA_STRANDED",
        section: Data,
        meaning: "A former writer has changes that were neither pushed nor in the tail when it last reported, so the \
            volume may lack them. Its machine was lost, its mount ended before the push, or another client took over. \
            The text gives the machine and the directory.",
        advice: "If nobody has written the volume since, mount it on that machine again, which pushes the changes. \
            Otherwise run `qsfs cache export --state-dir DIR --to TARGET` there, or `qsfs cache discard --state-dir \
            DIR --apply` if you do not need the changes. If the machine is gone for good: `qsfs cache discard --volume \
            NAME --client ID --apply`.",
    }
    MetadRenewing {
        name: "METAD_RENEWING",
        section: Metadata,
        meaning: "A metadata node does not vote yet: it has just joined, or its disk was damaged and it is copying \
            everything from its peers under a new id.",
        advice: "Wait: it votes as soon as it has caught up. If that takes long, check its log.",
    }
    MetadMajority {
        name: "METAD_MAJORITY",
        section: Metadata,
        meaning: "One location holds a majority of the metadata voters. If it fails, nothing can be committed until it \
            returns.",
        advice: "Move a voter: `qsfs token create --role metad`, `qsfs metad join` at another location, then `qsfs \
            metad remove NAME --apply`.",
    }
    MetadFew {
        name: "METAD_FEW",
        section: Metadata,
        meaning: "Fewer than three metadata nodes vote, so the loss of one stops the cluster. Usually others were \
            removed, or the cluster was restored or recovered.",
        advice: "Add nodes, preferably each at its own location: `qsfs token create --role metad`, then `qsfs metad \
            join` there with an empty directory.",
    }
    MetadDiskFull {
        name: "METAD_DISK_FULL",
        section: Metadata,
        meaning: "The disk under the data directory of a metadata node is full or nearly full. Without room for its \
            log, the node takes no part in the cluster. Nothing that was acknowledged is lost.",
        advice: "Free space on that disk; the node then continues automatically. Or stop the node, move its data \
            directory to a larger disk, and start it from there.",
    }
    MetadClock {
        name: "METAD_CLOCK",
        section: Metadata,
        meaning: "The clocks of two metadata nodes differ by more than 30 seconds. The cluster follows the majority \
            of the clocks, so a second wrong clock can end retention and grace periods early.",
        advice: "Compare `date` on these machines, and let an NTP service (chrony, systemd-timesyncd) correct the \
            wrong clock.",
    }
    MetadVersions {
        name: "METAD_VERSIONS",
        section: Metadata,
        meaning: "The metadata nodes run different versions of the program. They work together, but features that only \
            the newer version has stay disabled.",
        advice: "Finish the upgrade, one node at a time. Before each node, wait until `qsfs status` shows no other \
            findings.",
    }
    BackupOld {
        name: "BACKUP_OLD",
        section: Metadata,
        meaning: "A metadata node has not written a backup of the metadata for three hours, although it should write \
            one every hour.",
        advice: "Check its log and its disk. `qsfs metad backup --data DIR --to FILE` writes a backup now.",
    }
    BackupFailing {
        name: "BACKUP_FAILING",
        section: Metadata,
        meaning: "A metadata node could not write its newest backup of the metadata, or could not read it back. The \
            text says why.",
        advice: "Repair what the text reports, usually the disk, then run `qsfs metad backup --data DIR --to FILE`.",
    }
    BackupShrunk {
        name: "BACKUP_SHRUNK",
        section: Metadata,
        meaning: "The newest backup of a metadata node holds less than half the rows of the previous one. Older \
            backups are kept in this case.",
        advice: "No action is needed if you have deleted volumes or that much data. Otherwise copy the older files of \
            `DATA/backups` to a safe place and find out why; `qsfs metad verify FILE` shows what a backup holds.",
    }
    CertificateExpires {
        name: "CERTIFICATE_EXPIRES",
        section: Metadata,
        meaning: "The certificate of a metadata node or an agent expires within 30 days or a sixth of its lifetime, \
            whichever is less (critical: 3 days or a 24th). It was not renewed, although every process renews its \
            certificate when a third of the lifetime is left. After it has expired, nobody can connect to that \
            process.",
        advice: "Check the log of that process for the reason. `qsfs certificate renew --data DIR` on its machine \
            renews the certificate now. If the certificate of an agent has expired: `qsfs token create --role agent`, \
            then `qsfs certificate renew --data DIR --token-file FILE`; its backends are not affected.",
    }
    AuthorityExpires {
        name: "AUTHORITY_EXPIRES",
        section: Metadata,
        meaning: "The certificate authority of the cluster, which bootstrap created for twenty years, expires within \
            two years (critical: half a year). No certificate is valid for longer, so after that no process can \
            connect to another.",
        advice: "No command replaces the authority. Create a new cluster beside this one, copy the data of every \
            volume to it (mount both), and retire this one.",
    }
}
