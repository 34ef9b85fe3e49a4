//! The examples at the end of `qsfs COMMAND --help` and of the manual pages.

use clap::Command;

/// Each line is shown with the command that it begins with.
const EXAMPLES: &str = "\
init --location home --disk /disks/a --disk /disks/b --volume photos
join TOKEN --location parents --disk /disks/a --kit photos.kit
join TOKEN --kit photos.kit
move /disks/a/Pictures /mnt/photos/Pictures
dev ./mnt
dev up ./mnt --locations 3
dev ps
dev kill loc1
dev start loc1
dev down
status
doctor
health
explain POLICY_BELOW
top --once
web
audit --since 30d
bench /mnt/photos
support-bundle
mount photos /mnt/photos --kit photos.kit
mount photos /mnt/photos --kit photos.kit -o ro
mount team /mnt/team --kit team.kit --shared
mount photos /mnt/photos --kit photos.kit --from /mnt/disk1 --from /mnt/disk2
umount /mnt/photos
sync /mnt/photos
limit /mnt/photos --upload-limit 08:00=1MB,23:00=off
info /mnt/photos/Pictures/beach.jpg
watch /mnt/photos/inbox
gc photos
snapshot create photos before-cleanup
snapshot list photos
snapshot find photos tree
snapshot find photos 2026/*.jpg
snapshot diff photos before-cleanup
snapshot restore photos before-cleanup --apply
snapshot rm photos before-cleanup
snapshot rm photos monday tuesday --apply
snapshot rm photos --free 80GiB --apply
snapshot hold photos before-cleanup
snapshot release photos before-cleanup
snapshot directory photos --name .qsfs-snapshots
snapshot schedule photos --keep 24h,7d
volume create documents --survive location=1
volume list
volume info photos
volume set photos --retain 30d
volume set photos --policy 4+2 --survive location=1 --apply
volume handover team mini
volume rollback photos 2026-12-20T14:00 --apply
volume rename documents papers --apply
volume rm documents --apply
volume undelete documents
cache status /mnt/photos
cache warm /mnt/photos/Pictures/2025
cache pin /mnt/photos/Pictures/2026
cache unpin /mnt/photos/Pictures/2026
cache export --state-dir STATE --to rescued
cache discard --state-dir STATE --apply
cache evict /mnt/photos --all
quota set /mnt/photos/shared 50GiB --files 100000
quota get /mnt/photos/shared
quota rm /mnt/photos/shared
s3 serve photos --kit photos.kit
s3 key create photos --bucket backups
s3 confirm photos
s3 confirm photos --bucket site --apply
token create --role metad --ttl 1d
token create --role client --volume photos
token list
token revoke 3fa9c1d2
client join --token-file client.token
client list
client fence laptop --apply
backend list
backend attach /disks/c --apply
backend replace 2 /disks/b --apply
backend resize 5 3500GiB --apply
backend give-up 6 --apply
backend drain 3 --apply --wait 2h
backend retire 3 --apply
location list
agent join TOKEN --location home --backend /disks/a=4TiB --no-serve
agent set --tails /var/lib/qsfs --maintenance-at 03:00 --apply
agent serve --data /var/lib/qsfs/agent
agent set-delete-delay 7d --apply
agent set-address 10.0.0.12:7410 --apply
metad bootstrap --location home --no-serve
metad join TOKEN --location office --no-serve
metad serve --data /var/lib/qsfs/metad
metad members
metad settings
metad transfer mini
metad notify-test
metad watch
metad inspect --data /var/lib/qsfs/metad
metad remove tower --apply
metad set-address mini 10.0.0.12:7400 --apply
metad backup --data /var/lib/qsfs/metad --to /backup/qsfs.backup
metad verify /backup/qsfs.backup
metad restore /backup/qsfs.backup --name nas --location home --listen 10.0.0.1:7400 --data DATA
metad recover --data /var/lib/qsfs/metad --apply
fsck photos
fsck photos --repair
fsck photos --accept-loss
drill photos --kit /media/usb/photos.kit
drill photos --schedule weekly
history photos
heal status
heal pause
heal resume
heal limit home 08:00=1MB,23:00=off
heal away parents 3d
heal back parents
scrub status
scrub start
scrub pause
scrub resume
takeover --apply
mirror photos /mnt/usb/qsfs
mirror photos s3://my-bucket/qsfs --credentials bucket.env --follow
extract --kit photos.kit --from /mnt/disk1 --from /mnt/disk2 --to restored
recover --from-backends /disks/a /disks/b --kit photos.kit --location home
recover mirror /mnt/usb/qsfs --kit photos.kit --disk /disks/a --disk /disks/b --location home
recover mirror s3://my-bucket/qsfs --credentials bucket.env --kit documents.kit
kubernetes secrets --authority /var/lib/qsfs/metad --namespace qsfs
kubernetes certificate --authority /var/lib/qsfs/metad --to cluster.toml
key rotate /mnt/photos --new-kit photos-new.kit --apply
key reencrypt photos
key print-kit --kit photos.kit
key split --kit photos.kit --parts 5 --needed 3
key combine photos.kit.part1 photos.kit.part3 photos.kit.part4 --kit combined.kit
key verify-kit --kit photos.kit
key export-kit photos --read-only --kit guest.kit
key require-proof photos yes
certificate show
certificate renew --authority /var/lib/qsfs/metad
certificate replace-authority --apply
certificate follow --token-file follow.token";

/// Adds the examples to all commands of the program.
pub(super) fn with_examples(program: Command) -> Command {
    program.mut_subcommands(|command| add(command, ""))
}

/// `parents` has the words before the name of the command, each followed by a space.
fn add(command: Command, parents: &str) -> Command {
    let words = format!("{parents}{} ", command.get_name());
    let is_own = |line: &&str| {
        let rest = format!("{line} ").strip_prefix(&words).map(str::to_owned);
        let next = |rest: String| command.find_subcommand(rest.split(' ').next()?).map(drop);
        rest.is_some_and(|rest| next(rest).is_none())
    };
    let lines: Vec<_> = EXAMPLES.lines().filter(is_own).collect();
    let command = match &lines[..] {
        [] => command,
        [only] => command.after_help(format!("Example:\n  qsfs {only}")),
        _ => command.after_help(format!("Examples:\n  qsfs {}", lines.join("\n  qsfs "))),
    };
    command.mut_subcommands(|command| add(command, &words))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;
    use clap::CommandFactory;

    #[test]
    fn every_example_is_a_valid_command() {
        for line in EXAMPLES.lines() {
            let words = ["qsfs"].into_iter().chain(line.split(' '));
            if let Err(error) = Cli::command().try_get_matches_from(words) {
                panic!("{line}: {error}");
            }
        }
    }

    #[test]
    fn every_command_that_people_type_has_an_example() {
        fn has_example(command: &Command) -> bool {
            command.get_after_help().is_some() || command.get_subcommands().any(has_example)
        }
        let program = with_examples(Cli::command());
        let without = program
            .get_subcommands()
            .filter(|command| !has_example(command));
        let without: Vec<_> = without.map(Command::get_name).collect();
        assert_eq!(
            without,
            ["csi", "zdb", "completions", "man-pages", "version"]
        );
    }
}
