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
        meaning: "No disk of a location answers. Data stays readable within the loss budget, and new data is stored \
            below policy.",
        advice: "Start its agents (`systemctl start qsfs-agent`; otherwise the container, or `qsfs agent serve`); \
            repairs follow automatically. By default, a repair puts its shards elsewhere after three days, unless \
            `qsfs heal away LOCATION 7d` announces that it will return. If only a system disk is lost, follow \
            \"Reinstall a machine\" in the manual, and the machine takes its disks back. If the disks are gone for \
            good, run `qsfs backend retire` for each.",
    }
    NodeDown {
        name: "NODE_DOWN",
        section: Storage,
        meaning: "No disk of one node answers.",
        advice: "Start its agent (`systemctl start qsfs-agent`; otherwise the container, or `qsfs agent serve`). After \
            `--lost-after`, a repair puts its shards elsewhere, unless `qsfs heal away LOCATION/NODE 7d` announces \
            that it will return. If only its system disk is lost, follow \"Reinstall a machine\" in the manual, and it \
            takes its disks back. If the disks are gone for good, run `qsfs backend retire` for each.",
    }
    BackendDown {
        name: "BACKEND_DOWN",
        section: Storage,
        meaning: "A disk fails, or a disk or an attached 0-db does not answer.",
        advice: "Mount or fix the disk; the agent uses it again within a minute. For a dead disk, mount a new one \
            and run `qsfs backend replace`, which does all the rest. Without a new disk, `qsfs backend give-up` \
            repairs its shards now, and `qsfs backend retire` then ends the finding.",
    }
    DrainBlocked {
        name: "DRAIN_BLOCKED",
        section: Storage,
        meaning: "A draining disk holds the tail of a volume whose writer is gone, possibly the only copy of its last \
            changes. Or it holds stranded data.",
        advice: "Mount the volume for writing, on another machine with `--takeover`. If no copy of the tail can be \
            read, `--discard-tail` gives these changes up. If the volume was removed, undelete it first, or delete it \
            for good with `qsfs volume rm ID --now`. For stranded data, follow `DATA_STRANDED`.",
    }
    AgentUnreachable {
        name: "AGENT_UNREACHABLE",
        section: Storage,
        meaning: "An agent sends heartbeats, but other agents cannot connect to it. If metad cannot either, its disks \
            count as down.",
        advice: "Open the port in the firewall, or correct the address on the agent's machine: `qsfs agent set-address \
            HOST:PORT --apply`.",
    }
    AgentClock {
        name: "AGENT_CLOCK",
        section: Storage,
        meaning: "The clock of an agent differs from the cluster's by more than 30 seconds. If it is so wrong that the \
            agent refuses certificates, its disks count as down.",
        advice: "Compare `date` on that machine and on the metadata nodes, and let NTP correct the wrong clock \
            (`timedatectl set-ntp true`). A running agent then returns by itself.",
    }
    BackendUnsynced {
        name: "BACKEND_UNSYNCED",
        section: Storage,
        meaning: "An attached 0-db may reply before data is on its disk, so a power failure can lose acknowledged \
            pieces.",
        advice: "Start it with `--sync`, write `synced = true` below its `[[attached]]` in `agent.toml`, and restart \
            the agent. After a power failure, run `qsfs scrub start`.",
    }
    BackendFilesystem {
        name: "BACKEND_FILESYSTEM",
        section: Storage,
        meaning: "A backend is on a filesystem that may not keep what was synced: in memory, on a FUSE filesystem such \
            as rclone or s3fs, or mounted with an option such as `nobarrier`. A crash there can lose confirmed data, \
            so \"may still fail\" counts the backend as failed.",
        advice: "Add a local disk (`qsfs backend attach`), and move the shards there with `qsfs backend drain ID \
            --apply`. If the text names a mount option, mount the disk without it, and restart the agent.",
    }
    BackendFull {
        name: "BACKEND_FULL",
        section: Storage,
        meaning: "A disk is full, or stores as much as it may. New shards go to other disks.",
        advice: "Add a disk (`qsfs backend attach`), or delete data.",
    }
    DiskNeeded {
        name: "DISK_NEEDED",
        section: Storage,
        meaning: "A volume has next to no room left at its policy. Other disks still take its writes, but that data \
            does not survive every loss that the policy names.",
        advice: "Add a disk at the location that the finding names (`qsfs backend attach`), or delete data. The data \
            then returns to its policy by itself.",
    }
    SpaceRunsOut {
        name: "SPACE_RUNS_OUT",
        section: Storage,
        meaning: "At the growth of the last 30 days, the room at full policy will be used up within 30 days.",
        advice: "Add disks (`qsfs backend attach`), or delete data. The finding also ends when growth slows, as after \
            a first upload.",
    }
    PolicyBelow {
        name: "POLICY_BELOW",
        section: Data,
        meaning: "Some datafiles survive fewer failures than their policy promises.",
        advice: "Bring back or replace what the other findings report. `qsfs heal status` shows the repairs that \
            follow.",
    }
    DataUnreadable {
        name: "DATA_UNREADABLE",
        section: Data,
        meaning: "Some datafiles have too few good shards to be read completely. The text says whether disks are only \
            away, shards are damaged, or the data was already damaged when it was stored.",
        advice: "Bring disks back. `qsfs fsck VOLUME` names the affected files. With `--repair --from SOURCE` it \
            repairs them from a mirror or an old disk, and with `--accept-loss` it saves what is left of them. If a \
            location is lost for good, `qsfs takeover --state safe` continues from the newest state that the others \
            have. If the metadata was restored from before a change of the policy, `qsfs recover --from-backends` \
            finds the newer shards.",
    }
    AtRiskAge {
        name: "AT_RISK_AGE",
        section: Data,
        meaning: "A push is five minutes overdue. The data exists only on the client and in the tail.",
        advice: "If the text shows a rate, keep your other copy until the upload has ended. Otherwise check the \
            client's log and the disks. `qsfs sync DIR --allow-degraded` pushes now.",
    }
    TailBehind {
        name: "TAIL_BEHIND",
        section: Data,
        meaning: "Changes have been only on the writer's machine for more than five seconds, and would be lost with \
            it.",
        advice: "If this outlasts a burst of writes, check the agents and the connection, or raise `--tail-rate`. A \
            disk needs 1 GiB of free space to take a tail.",
    }
    FsyncDegraded {
        name: "FSYNC_DEGRADED",
        section: Data,
        meaning: "The tail has not reached two locations within the time of `--fsync remote,degrade=…`, so fsync waits \
            only for the local disk.",
        advice: "Bring the agents of a second location back. Remote fsync resumes when the tail has caught up.",
    }
    FollowerBehind {
        name: "FOLLOWER_BEHIND",
        section: Data,
        meaning: "A read-only mount or a standby is more than 30 seconds behind, or lacks the newest key.",
        advice: "Check its connection to the agents, or mount it again, after a key rotation with the new kit.",
    }
    StandbyNotReady {
        name: "STANDBY_NOT_READY",
        section: Data,
        meaning: "A standby or shared mount could not become the writer now. A handover to it is refused, and a \
            failure may leave the volume without a writer.",
        advice: "Mount it again, after a key rotation with the new kit. Otherwise check its log and its connection to \
            the agents.",
    }
    SharedMountBlocked {
        name: "SHARED_MOUNT_BLOCKED",
        section: Data,
        meaning: "Programs on a shared mount wait or fail, usually because it cannot reach the leading mount.",
        advice: "During a takeover, this ends within seconds. Otherwise run `qsfs doctor` on both machines. After a \
            key rotation, mount again with the new kit.",
    }
    SnapshotOverdue {
        name: "SNAPSHOT_OVERDUE",
        section: Data,
        meaning: "The writer has missed a scheduled snapshot.",
        advice: "Check the writer's log and clock. `qsfs snapshot create` makes a snapshot now.",
    }
    VolumeFull {
        name: "VOLUME_FULL",
        section: Data,
        meaning: "A volume is nearly full, and its snapshots hold space. The writer removes the oldest scheduled ones.",
        advice: "Add disks (`qsfs backend attach`), or remove snapshots (`qsfs snapshot rm`). Deleting a file frees \
            nothing while a snapshot has it.",
    }
    DrillFailed {
        name: "DRILL_FAILED",
        section: Data,
        meaning: "The last recovery drill could not mount the volume or read a file, or found a difference.",
        advice: "Run `qsfs key verify-kit` and `qsfs fsck`, repair what they find, and repeat `qsfs drill`.",
    }
    DrillOverdue {
        name: "DRILL_OVERDUE",
        section: Data,
        meaning: "A scheduled drill is late by a day, or by its interval if that is shorter.",
        advice: "Mount the volume for writing, because the writer runs the drills, or run `qsfs drill`. `--schedule \
            off` ends the schedule.",
    }
    MirrorBehind {
        name: "MIRROR_BEHIND",
        section: Data,
        meaning: "A mirror has lacked changes for longer than its `--warn-after`, its first copy has stopped, or its \
            weekly check is overdue. Its states stay usable.",
        advice: "Do what the text says, or read the log of the copier (`journalctl -u qsfs-mirror@VOLUME`). For a \
            mirror that you have given up, run `qsfs mirror VOLUME TARGET --forget`.",
    }
    MirrorDamaged {
        name: "MIRROR_DAMAGED",
        section: Data,
        meaning: "A mirror has lost objects, or has returned wrong bytes. The copier uploads again what the volume \
            still has. Earlier states that need other objects lack some files until they expire.",
        advice: "Run `qsfs mirror VOLUME TARGET --check=all`. Replace a disk that has damaged objects. In a bucket, \
            remove every lifecycle rule that expires current objects. If states are missing, restore their files, or \
            accept their loss with one run that has `--create`.",
    }
    MirrorShrunk {
        name: "MIRROR_SHRUNK",
        section: Data,
        meaning: "A volume has shrunk to less than half, so its mirror keeps the larger states beyond `--keep`.",
        advice: "If files are missing, get them back with `qsfs extract --kit FILE --from TARGET --state TIME --to \
            DIR`; `--list` shows the states. If you have deleted them, run `qsfs mirror VOLUME TARGET --accept-shrink` \
            once.",
    }
    BackupNotStored {
        name: "BACKUP_NOT_STORED",
        section: Metadata,
        meaning: "For ten minutes, the leader could not store the cluster's label or a metadata backup on the data \
            disks.",
        advice: "Bring disks back, make room, or upgrade the agents. Check that the metadata nodes reach the agents.",
    }
    KitCannotRecover {
        name: "KIT_CANNOT_RECOVER",
        section: Metadata,
        meaning: "After the loss of all metadata nodes, the recovery kits might not bring the cluster back. Its label \
            is on no backend or at too few places, or a kit does not open it.",
        advice: "Do what the text says. Attached 0-dbs hold no label, so give their agents a small directory as well \
            (`qsfs backend attach DIR=1GiB --apply`). Until then, keep a metadata backup on another machine (`qsfs \
            metad backup --data /var/lib/qsfs/metad --to FILE`).",
    }
    PushBlocked {
        name: "PUSH_BLOCKED",
        section: Data,
        meaning: "The writer cannot push, or file contents or journal operations are missing.",
        advice: "Do what the text says. Usually disks or metadata nodes are missing.",
    }
    ClientDiskFull {
        name: "CLIENT_DISK_FULL",
        section: Data,
        meaning: "A mount's local disk is full, or unpushed data fills its cache. Reads work, but changes fail with \
            ENOSPC.",
        advice: "Free space on that disk, or find out with `qsfs sync DIR` why the mount does not push.",
    }
    NoQuorum {
        name: "NO_QUORUM",
        section: Metadata,
        meaning: "No majority of the metadata nodes answers. Mounts still work locally, but nothing is committed.",
        advice: "Start the missing nodes (`systemctl start qsfs-metad`; otherwise the container, or `qsfs metad \
            serve`). With two homes, `qsfs takeover --apply` at the second one continues without the main home. If the \
            nodes are lost for good, follow \"Recovery\" in the manual.",
    }
    MetadDown {
        name: "METAD_DOWN",
        section: Metadata,
        meaning: "A metadata node does not answer. Another failure may cost the quorum.",
        advice: "Switch its machine on, start it (`systemctl start qsfs-metad`; otherwise the container, or `qsfs \
            metad serve`), or read its log (`journalctl -u qsfs-metad`). If its system disk is lost, follow \
            \"Reinstall a machine\" in the manual.",
    }
    ShardsBad {
        name: "SHARDS_BAD",
        section: Storage,
        meaning: "Missing or corrupt shards were found, and are being repaired.",
        advice: "A few need no action. If one disk has many, it is failing: run `qsfs backend drain ID --apply`.",
    }
    StillCounting {
        name: "STILL_COUNTING",
        section: Data,
        meaning: "After an election or a change of disks, the leader is still scanning the records. The counts shown \
            are minimums.",
        advice: "Wait. Millions of records take some ten seconds.",
    }
    ResilverWaiting {
        name: "RESILVER_WAITING",
        section: Storage,
        meaning: "Shards cannot be repaired yet.",
        advice: "Provide what the text names, usually disks with room at the right location.",
    }
    HealPaused {
        name: "HEAL_PAUSED",
        section: Storage,
        meaning: "An admin has paused repairs. Every failure lowers what the data survives, and drains do not end.",
        advice: "Run `qsfs heal resume`. To spare a link, use `qsfs heal limit LOCATION RATE` instead.",
    }
    ScrubPaused {
        name: "SCRUB_PAUSED",
        section: Storage,
        meaning: "An admin has paused scrubs. Damage in unread data stays unnoticed, and orphaned shards keep their \
            space.",
        advice: "Run `qsfs scrub resume`.",
    }
    AtRiskUnknown {
        name: "AT_RISK_UNKNOWN",
        section: Data,
        meaning: "The writer has stopped reporting, so the data at risk is unknown.",
        advice: "Check that its mount runs and reaches metad. If the machine is lost, mount the volume elsewhere with \
            the kit and `--takeover`.",
    }
    UnusualChange {
        name: "UNUSUAL_CHANGE",
        section: Data,
        meaning: "A quarter or more of a volume with retention was overwritten, removed or released within an hour, \
            possibly by ransomware. The finding is a warning for a day, and is listed with the severity `ok` for two \
            more. A rollback to before the change ends it.",
        advice: "If this was not intended, follow \"After an attack\" in the manual. `qsfs mount SUBJECT DIR` shows \
            the last retained state before the change.",
    }
    ProtectionEnding {
        name: "PROTECTION_ENDING",
        section: Data,
        meaning: "An admin has shortened a retention or a grace, or removed a volume with retention. This takes effect \
            when the retention has run out.",
        advice: "`qsfs audit` shows who did it. To cancel it, set the former value again, or run `qsfs volume undelete \
            NAME`.",
    }
    DataStranded {
        name: "DATA_STRANDED",
        section: Data,
        meaning: "A former writer, or the home that has lost a takeover, has changes that the volume may lack.",
        advice: "If nobody has written the volume since, mount it on that machine again. Otherwise run `qsfs cache \
            export --state-dir DIR --to TARGET` there, and then `qsfs cache discard --state-dir DIR --apply`. Changes \
            that are on the cluster's disks can be exported with the kit on any machine. See \"Stranded data\" in the \
            manual.",
    }
    MetadRenewing {
        name: "METAD_RENEWING",
        section: Metadata,
        meaning: "A new metadata node, or one whose disk was damaged, is copying from its peers and does not vote yet.",
        advice: "Wait. If it takes long, check the node's log.",
    }
    MetadMajority {
        name: "METAD_MAJORITY",
        section: Metadata,
        meaning: "One location has a majority of the metadata voters, so its failure stops all commits.",
        advice: "Run `qsfs token create --role metad`, and `qsfs join TOKEN --voter` on a new machine at a location \
            without a metadata node. Then run `qsfs metad remove NAME --apply` for a node of the majority. For a \
            machine that is set up already, follow \"Add or replace a metadata node\" in the manual.",
    }
    MetadFew {
        name: "METAD_FEW",
        section: Metadata,
        meaning: "Fewer than three metadata nodes vote, so the loss of one stops the cluster.",
        advice: "Run `qsfs token create --role metad`, then `qsfs join` with that token on a new machine at another \
            location. For a machine that is set up already, follow \"Add or replace a metadata node\" in the manual.",
    }
    MetadDiskFull {
        name: "METAD_DISK_FULL",
        section: Metadata,
        meaning: "A metadata node's disk is full or nearly full. Without room, the node takes no part in the cluster, \
            but loses nothing that was acknowledged.",
        advice: "Free space, and the node continues. Or stop it, and move its data directory to a larger disk.",
    }
    MetadWentBack {
        name: "METAD_WENT_BACK",
        section: Metadata,
        meaning: "The data disks or another home know newer changes than the metadata nodes that vote, as after a \
            system disk was restored from an image. The newer files are still on the disks, and are not deleted.",
        advice: "Run the command in the text, which brings the newest state back. Only if the disks with the newer \
            changes are gone for good, or if you want the older state, run `qsfs takeover --state restored` on that \
            machine.",
    }
    MetadClock {
        name: "METAD_CLOCK",
        section: Metadata,
        meaning: "The clock of a metadata node differs from the others by more than 30 seconds. The cluster follows \
            the majority, so a second wrong clock can end retention and grace periods early. A node whose clock is so \
            wrong that it refuses certificates takes no part.",
        advice: "Compare `date` on these machines, and let NTP correct the wrong clock (`timedatectl set-ntp true`).",
    }
    MetadVersions {
        name: "METAD_VERSIONS",
        section: Metadata,
        meaning: "The metadata nodes run different versions, so the newer features stay disabled.",
        advice: "Finish the upgrade, one node at a time. Before each, wait until there are no other findings.",
    }
    BackupOld {
        name: "BACKUP_OLD",
        section: Metadata,
        meaning: "A metadata node has not written its hourly backup for three hours.",
        advice: "Check its log and disk. `qsfs metad backup --data /var/lib/qsfs/metad --to FILE` writes one now.",
    }
    BackupFailing {
        name: "BACKUP_FAILING",
        section: Metadata,
        meaning: "A metadata node could not write its newest backup, or read it back.",
        advice: "Repair what the text reports, then run `qsfs metad backup --data /var/lib/qsfs/metad --to FILE`.",
    }
    BackupShrunk {
        name: "BACKUP_SHRUNK",
        section: Metadata,
        meaning: "A metadata backup has less than half the rows of the previous one, so older backups are kept.",
        advice: "Unless you have deleted that much, copy `/var/lib/qsfs/metad/backups` to a safe place, and inspect \
            the files with `qsfs metad verify FILE`.",
    }
    CertificateExpires {
        name: "CERTIFICATE_EXPIRES",
        section: Metadata,
        meaning: "A metadata node or agent has failed to renew its certificate, which expires within 30 days or a \
            sixth of its lifetime, whichever is less (critical: 3 days or a 24th). Nobody can connect to it then.",
        advice: "Check its log, and run `qsfs certificate renew --data DIR` on its machine, where DIR is usually \
            `/var/lib/qsfs/metad` or `/var/lib/qsfs/agent`. If an agent's certificate has expired, add `--token-file \
            FILE` with a token from `qsfs token create --role agent`; its disks are not affected.",
    }
    AuthorityExpires {
        name: "AUTHORITY_EXPIRES",
        section: Metadata,
        meaning: "The cluster's certificate authority, valid for twenty years, expires within two years (critical: \
            half a year). No process can connect after that.",
        advice: "Make a new one with `qsfs certificate replace-authority`, and let every machine follow.",
    }
    NeededCopyDeleted {
        name: "NEEDED_COPY_DELETED",
        section: Data,
        meaning: "A full disk or a storage limit has forced the deletion of older copies before the data that replaces \
            them was at its policy. A loss may now cost old files too.",
        advice: "Add a disk there (`qsfs backend attach`) or raise the limit, and bring back what the other findings \
            report. The finding ends when the volume is at its policy.",
    }
    StateSetAside {
        name: "STATE_SET_ASIDE",
        section: Data,
        meaning: "A takeover has continued from an earlier state, because the remaining disks lacked a part of the \
            newest one, or a rollback has undone changes that nothing else keeps. That state is kept, so deleting its \
            files frees no space.",
        advice: "When all disks are back, mount or export the state that the text names, and copy what you need. If \
            they are lost, a mirror may have its files. Then run `qsfs takeover --discard-newer --apply`.",
    }
    TailAbsent {
        name: "TAIL_ABSENT",
        section: Data,
        meaning: "A part of a tail may be only on a disk that its agent cannot read, usually the SSD of `--tails`. \
            Followers and mirrors lack its changes, and a new writer refuses to mount.",
        advice: "Mount that disk and restart its agent, or run `qsfs sync` on the machine that wrote the changes. If \
            both are lost, mount the volume once with `--discard-tail`, which gives the changes up.",
    }
    SearchingDisks {
        name: "SEARCHING_DISKS",
        section: Data,
        meaning: "After a takeover, each disk is searched once for changes that the volume lacks. Until then, its home \
            frees no space of older files.",
        advice: "Wait. If the finding stays for hours, check in the log of the leader that it reaches that agent.",
    }
    DiskErrors {
        name: "DISK_ERRORS",
        section: Storage,
        meaning: "A disk has failed reads or writes on three or more occasions within 30 days. Repairs prefer other \
            disks.",
        advice: "Check `dmesg`, `smartctl -a`, the cable and the power supply on the machine that the text names. \
            Replace the disk with `qsfs backend replace`. If the cause was another, restart the agent to end the \
            finding.",
    }
    DiskSlow {
        name: "DISK_SLOW",
        section: Storage,
        meaning: "For half an hour of work, a disk has needed at least half a second for most requests, and ten times \
            as long as its neighbours. Pushes and repairs wait for it.",
        advice: "Check `dmesg` and `smartctl -a` on the machine that the text names, and whether another program keeps \
            the disk busy. Replace it with `qsfs backend replace`. The finding ends after some minutes of faster work.",
    }
    TwoClusters {
        name: "TWO_CLUSTERS",
        section: Metadata,
        meaning: "A former metadata node leads a second cluster with the same id. Machines that use that cluster write \
            changes that this one never gets.",
        advice: "Stop the side that the text names (`systemctl disable --now qsfs-metad`), and restart the agents and \
            mounts that have used it. See \"Who wins\" in the manual.",
    }
    ChangeLost {
        name: "CHANGE_LOST",
        section: Metadata,
        meaning: "The losing side of a takeover had made a change that this cluster lacks, such as a new key or \
            another setting.",
        advice: "Repeat the change with the command in the text, if you have made it and still want it. Then end all \
            these findings with `qsfs takeover --dismiss-changes --apply`.",
    }
    MetadBehind {
        name: "METAD_BEHIND",
        section: Metadata,
        meaning: "The metadata node of the second home answers, but lacks the latest changes. A takeover there would \
            continue without them.",
        advice: "Keep the main home running until this finding ends. If that takes long, check the link and the log of \
            that node.",
    }
    RecoveryUnfinished {
        name: "RECOVERY_UNFINISHED",
        section: Data,
        meaning: "A volume is being recovered from a mirror. Until that ends, it shows no files and cannot be written, \
            and the mirror is its only whole copy.",
        advice: "Let `qsfs recover mirror` end, or repeat that command if it was interrupted. Meanwhile, \
            `qsfs mount --from` reads the files from the mirror.",
    }
    OffsiteLate {
        name: "OFFSITE_LATE",
        section: Data,
        meaning: "Data has been only at one home for longer than `--offsite-within` allows. The loss of that home \
            would cost it, and all later changes.",
        advice: "Keep the originals, and write little until this ends. Check that the other home runs and has room. \
            `qsfs heal status` shows the rate, and any pause or limit.",
    }
    DataOutside {
        name: "DATA_OUTSIDE",
        section: Data,
        meaning: "A volume has shards outside of the locations at which it stays. Usually a disk there has failed, and \
            the others had no room for its shards. The volume may now need a further location.",
        advice: "Replace the disk, or add one at the locations of the volume. The shards then return by themselves. To \
            use the other location for good, name it in `qsfs volume set NAME --locations`.",
    }
    SystemDiskDamaged {
        name: "SYSTEM_DISK_DAMAGED",
        section: Storage,
        meaning: "The disk on which a machine keeps its settings, its metadata or its unpushed changes has damaged a \
            file within the last week. The file was repaired, but more damage may follow.",
        advice: "Check `dmesg` and `smartctl -a` on the machine that the text names, and replace that disk soon. To \
            end the finding early, delete the file `last-repair` beside the repaired file.",
    }
    MemoryErrors {
        name: "MEMORY_ERRORS",
        section: Storage,
        meaning: "Within the last week, data has changed in the memory of a machine. A check has caught that, and the \
            step was repeated, unless the text says otherwise. Faulty memory can still damage new files before QSFS \
            gets them.",
        advice: "Test the memory of the machine that the text names, for example with Memtest86+, and replace a module \
            that fails. To end the finding early, delete the file `last-memory-error` in the directory of that \
            mount, agent or metadata node.",
    }
    MountReadOnly {
        name: "MOUNT_READ_ONLY",
        section: Data,
        meaning: "A mount has become the writer of its volume, but cannot tell its kernel so. Programs get \
            \"Read-only file system\" there, and no other machine can write either.",
        advice: "Remove the cause that the text names; `findmnt` shows what covers the mount point. The mount tries \
            again every second. Otherwise restart it.",
    }
    MetadDiverged {
        name: "METAD_DIVERGED",
        section: Metadata,
        meaning: "Metadata nodes have different records after the same changes. They compare them after each election, \
            and about once an hour while the cluster changes. Faulty memory can cause that.",
        advice: "Test the memory of the machines that the text names, and run `qsfs fsck` for each volume. If that \
            finds no problem, the leader is right. Replace each node that differs from it, as the guide to metadata \
            nodes says: `qsfs metad remove`, delete its directory, and `qsfs metad join`. Otherwise stop the leader, \
            let another node lead, at a second home by `qsfs takeover`, and check again.",
    }
    MountDown {
        name: "MOUNT_DOWN",
        section: Data,
        meaning: "A volume should be mounted on a machine, but is not. Programs and shares there have no files.",
        advice: "The log of that mount says why. If the machine should no longer mount the volume, repeat its `qsfs \
            init` or `qsfs join` for that volume with `--no-mount`.",
    }
    OnlyAtHome {
        name: "ONLY_AT_HOME",
        section: Data,
        meaning: "A volume has no copy at another location, although the cluster has disks there. A fire or a theft \
            at its location would cost all its files.",
        advice: "Make room if the text asks for that, and run the command that it then gives for the copy. If the \
            volume is meant to stay where it is, say so with `qsfs volume set NAME --locations LOCATION --apply`.",
    }
    NotifyBroken {
        name: "NOTIFY_BROKEN",
        section: Metadata,
        meaning: "A metadata node cannot use its settings for notifications. It runs, but messages may reach nobody.",
        advice: "Correct what the text names in `/etc/default/qsfs-metad`, run `systemctl restart qsfs-metad`, and \
            then `qsfs metad notify-test`.",
    }
}
