# shellcheck shell=bash
# shellcheck disable=SC2016,SC2154  # `machines` has the variables, and a machine expands quoted commands.
# The laptop fills a directory with write-behind and is cut off. It gets its stranded work back as
# docs/guide/write-behind.md says.

on m1 'qsfs volume create team --survive location=1; mkdir -p /mnt/team; qsfs mount team /mnt/team --shared'
copy m1 laptop team.kit
documented laptop 'mkdir -p /mnt/team'
documented laptop 'qsfs mount team /mnt/team --kit team.kit --shared --write-behind' --shared '--shared --never-lead'

# At this rate, the queue outlasts the test.
on laptop 'head -c 6M /dev/urandom >film.mkv; qsfs limit /mnt/team --upload-limit 20kB
  mkdir /mnt/team/photos; cp film.mkv /mnt/team/photos/'
eventually m1 'test -e /mnt/team/photos/film.mkv; qsfs status | grep "shared mount laptop.*MiB buffered"'
shown write-behind m1 'qsfs status'

ip link set laptop nomaster
expected_status=1 shown write-behind m1 'cat /mnt/team/photos/film.mkv'
shown write-behind m1 'qsfs cache status /mnt/team'
documented m1 'touch -a /mnt/team/photos/film.mkv'
ip link set laptop master switch
on laptop 'qsfs limit /mnt/team --upload-limit off'
eventually m1 'qsfs status >status || true; grep DATA_STRANDED status && grep mounts/team status'

state=$(on laptop 'echo ~/.local/state/qsfs/*/mounts/team')
eventually laptop "qsfs cache status --state-dir $state | grep 'could not send'"
documented laptop 'qsfs cache status --state-dir STATE' STATE "$state"
documented laptop 'qsfs cache export --state-dir STATE --to rescued' STATE "$state"
on laptop 'cmp film.mkv rescued/write-behind-*/photos/film.mkv'
documented laptop 'qsfs cache discard --state-dir STATE --apply' STATE "$state"
documented laptop 'qsfs sync /mnt/team'
on laptop 'qsfs umount /mnt/team'
on m1 'qsfs umount /mnt/team; qsfs volume rm team --now --apply'
