#!/usr/bin/env bash
# Runs the `qsfs` commands of the guides as they are printed, on a volume that is created as in `manual-setup.md`.
# `guides.rs` starts this script in the directory of a `qsfs dev` cluster.
# Usage: guides.sh REPOSITORY FREE_ADDRESS FREE_ADDRESS FREE_ADDRESS
# shellcheck disable=SC2016  # The quoted commands are expanded when they run.
set -euo pipefail
repository=$1 s3=$2 n3=$3 m4=$4

# Other tests follow these pages, because their commands need further machines or the loss of some.
followed=(
  after-an-attack           # retention/ransomware.rs
  metadata-recovery         # shared_recovery.rs
  install monitoring        # packaging/test/machines
  manual-setup              # packaging/test/machines
  containers two-homes      # packaging/test/homes
  tutorial reinstall        # packaging/test/manual
  leaving                   # packaging/test/leaving
  kubernetes                # packaging/test/kubernetes
  network                   # nat.rs
  system-disk               # the simulated lives in cases/rotting_disk.rs
  stranded-data             # stranded_data.rs, homes/losing_side.rs, homes/released.rs
  replace-authority         # authority.rs
)

# commands FILE: prints the lines of its shell blocks that call qsfs.
commands() {
  sed -n '/^ *```sh$/,/^ *```$/p' "$1" | sed 's/^ *//; s/  *# .*//' | grep -E '(^|\$\()qsfs ' || true
}

# page NAME [TEXT REPLACEMENT]...: runs the commands of a page. The replacements fill in its placeholders, and add what
# its text tells the reader to do between two commands. A command that is replaced by `:` is left out.
page() {
  local script
  echo "== $1"
  followed+=("$1")
  script=$(commands "$repository/docs/guide/$1.md")
  shift
  while [ $# -gt 0 ]; do
    [[ $script == *"$1"* ]] || { echo "the page lacks this text: $1"; return 1; }
    script=${script//"$1"/"$2"}
    shift 2
  done
  (set -x && eval "${script// \/mnt\// $PWD/m/}")
}

eventually() {
  local deadline=$((SECONDS + 60))
  until "$@"; do
    [ "$SECONDS" -lt "$deadline" ] || return 1
    sleep 0.5
  done
}

mount_photos() { qsfs mount photos m/photos --kit photos.kit; }

mkdir -p m/{photos,then,backup,team} disks/{a,b,c} backup
eval "$(commands "$repository/docs/guide/manual-setup.md" | grep '^qsfs volume create')"
mount_photos
mkdir -p m/photos/{2025,inbox,alice,Pictures/{2025,2026}}
echo picture | tee m/photos/{2025,inbox,Pictures/{2025,2026}}/a.jpg
qsfs sync m/photos

page quotas 'qsfs join' :
# The volume has no snapshots yet. `snapshots/chores.rs` frees their space.
page space 'qsfs snapshot rm' :
mkdir -p disks/old/Pictures
echo picture >disks/old/Pictures/b.jpg
page moving-in /disks/a disks/old
page warm-and-pin
page performance 'qsfs bench' 'qsfs bench --size 1MiB'
page checks /media/usb/ ./
# The agents of all locations stand in for the disks.
page disks-and-kit '--from /mnt/disk1 --from /mnt/disk2' '--from dev' 2026-12-20T14:00 "$(date --utc +%FT%T)" \
  /mnt/photos m/then
# A directory stands in for the bucket, which `mirror/bucket.rs` has. `packaging/test/way-back` recovers a cluster.
mkdir m/usb
page mirror 's3://my-bucket/qsfs --credentials bucket.env' /mnt/usb/qsfs '--to restored' '--to mirrored' \
  '2026-12-20T14:00 --to then 2025/wedding' '"$(date --utc +%FT%T)" --to mirrored-then 2025' /mnt/old m/then \
  'qsfs recover mirror' 'qsfs umount m/then; :' /var/lib/qsfs-mirror/photos/cluster.toml 'copier.toml --name copier'
# Nothing is damaged here. `lost_shards.rs` and `accept_loss.rs` take these steps after a loss.
page damage /media/usb/mirror /mnt/usb/qsfs 'qsfs backend retire' :
page repairs parents loc2 'limit home' 'limit loc1'
qsfs --local-admin heal limit loc1 off
# The page `storage` below changes the address of an agent, and `moved_cluster.rs` that of a metadata node.
page carrying-disks parents loc2 'qsfs agent set-address' : 'qsfs --local-admin metad set-address' :
page certificates /var/lib/qsfs/agent dev/agent-loc1-1/data
page upgrade parents/mini loc2
page snapshots 'qsfs snapshot restore' 'qsfs umount m/photos; qsfs snapshot restore' \
  'name=' 'mount_photos; name=' /var/lib/qsfs/backup backup-state
# `packaging/test/manual` checks the processes of a machine, and `nat.rs` the links.
page troubleshooting 'qsfs health --local' : 'qsfs doctor' :

page retention 2026-12-20T14:00 "$(date --utc +%FT%T)" \
  'qsfs volume rollback' 'qsfs umount m/photos; qsfs volume rollback'
# `packaging/test/settings` gives options to the mounts of a machine.
page mounting 'qsfs init' : 'qsfs sync' 'mount_photos; mkdir -p m/photos/Pictures/2026; qsfs sync'
qsfs umount m/photos
page cache
qsfs umount m/photos
page offline 'qsfs join' :
qsfs umount m/photos
page failover 'qsfs volume handover team mini' \
  'qsfs mount photos m/then --kit photos.kit --standby --state-dir standby; eventually qsfs volume handover photos'
qsfs umount m/photos
qsfs umount m/then
qsfs volume create team --survive location=1
page shared-mounts
qsfs umount m/team
page write-behind STATE laptop --write-behind '--write-behind --state-dir laptop'
qsfs umount m/team

# `packaging/test/machines` runs the gateway as a service, and rotates its key.
page s3 'qsfs init' : 'qsfs key rotate' : '--state-dir /var/lib/qsfs-s3/photos' '--kit photos.kit' \
  QSFS7M2QLJ2UYNCJDGIM '"$(qsfs s3 key list photos --kit photos.kit --json | jq -r ".keys[0].id")"' \
  'qsfs s3 serve photos --kit photos.kit' \
  'qsfs s3 serve photos --kit photos.kit --listen '"$s3"' & gateway=$!; trap "kill $gateway; wait" EXIT
   eventually curl --silent --fail "http://$s3/_ready"'
# `packaging/test/homes` runs `init` and `join`.
page cluster 'qsfs init' : 'qsfs join' : \
  'qsfs client join' 'QSFS_CLUSTER=laptop.toml qsfs client join --name laptop'
# `packaging/test/manual` replaces a lost machine.
page recovery 'qsfs --local-admin' : 'qsfs join' : 'qsfs mount' 'qsfs umount m/photos; qsfs mount'
# `packaging/test/chores` adds a volume to machines.
page volumes 'qsfs init' : 'qsfs join' : \
  'qsfs volume rm' 'qsfs volume rename papers documents --apply; qsfs volume rm' \
  'locations home' 'locations loc1' ,parents ,loc2
page access typed.txt photos.txt 'qsfs join' : 'qsfs certificate renew' : photos-new.kit photos-newer.kit kit-dd2e9516 laptop 'qsfs mount' 'qsfs umount m/photos; qsfs mount' \
  'qsfs key reencrypt' 'qsfs mount photos m/photos; qsfs key reencrypt'

qsfs --local-admin token create --role agent |
  qsfs agent join --token-file - --name n3 --location ams --listen "$n3" --backend disks/a=1GiB --data n3 --no-serve
backend_of_n3() { qsfs backend list --json | jq -r ".backends[] | select(.node == \"n3\") | .id" | sort -n | sed -n "$1p"; }
n3_has_retired() { qsfs backend list | grep ' n3 .* retired '; }
# `recover/` rebuilds a cluster from a former label.
page storage 'qsfs backend attach /disks/c' \
  'qsfs agent serve --data "$PWD/n3" & agent=$!; trap "kill $agent; wait" EXIT
   eventually qsfs agent set-delete-delay off --data n3
   qsfs backend attach --data n3 disks/c/qsfs=1GiB' \
  'resize 5 3500GiB' 'resize --data n3 "$(backend_of_n3 1)" 2GiB' \
  'replace 2 /disks/b --apply' 'replace --data n3 "$(backend_of_n3 1)" disks/b/qsfs=2GiB --apply; eventually n3_has_retired' \
  'drain 3' 'drain "$(backend_of_n3 2)"' \
  'qsfs --local-admin backend retire 3' 'eventually qsfs --local-admin backend retire "$(backend_of_n3 2)"' \
  'set-delete-delay 7d' 'set-delete-delay --data n3 7d' 'qsfs recover' : \
  'set-address 10.0.0.12:7410' "set-address --data n3 localhost:${n3##*:}"
mkdir ssd
page quiet-disks 'agent set' 'agent set --data dev/agent-loc1-1/data' /var/lib/qsfs ssd 'qsfs init' :
# `metad_members.rs` moves a node to another address, and `cases/machines.rs` replaces the machine of a home.
page metadata-nodes 'qsfs join TOKEN' : 'qsfs --local-admin metad remove mini' : \
  tower metad-3 '--role metad' '--role metad >metad.token' \
  TOKEN "--token-file metad.token --name m4 --listen $m4 --data m4 --no-serve" photos-new.kit moved.kit \
  /var/lib/qsfs/metad dev/metad-1/data /backup/ backup/ 'qsfs --local-admin metad set-address' :
page at-home
qsfs umount m/photos

for file in "$repository"/docs/guide/*.md; do
  name=$(basename "$file" .md)
  [[ -z $(commands "$file") || " ${followed[*]} " == *" $name "* ]] || { echo "no test follows $file"; exit 1; }
done
