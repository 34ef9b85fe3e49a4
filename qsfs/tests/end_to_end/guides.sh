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
  kubernetes                # packaging/test/kubernetes
  network                   # nat.rs
  replace-authority         # authority.rs
)

# commands FILE: prints the lines of its shell blocks that call qsfs.
commands() {
  sed -n '/^```sh$/,/^```$/p' "$1" | sed 's/  *# .*//' | grep -E '(^|\$\()qsfs ' || true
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
mkdir m/photos/{2025,inbox,alice}
echo picture | tee m/photos/{2025,inbox}/a.jpg
qsfs sync m/photos

page quotas
page space
mkdir -p disks/old/Pictures
echo picture >disks/old/Pictures/b.jpg
page moving-in /disks/a disks/old
page warm-and-pin
page performance 'qsfs bench' 'qsfs bench --size 1MiB'
page checks /media/usb/ ./
# The agents of all locations stand in for the disks.
page disks-and-kit '--from /mnt/disk1 --from /mnt/disk2' '--from dev' 2026-12-20T14:00 "$(date --utc +%FT%T)" \
  /mnt/photos m/then
page repairs par loc2 ams loc1
qsfs --local-admin heal resume
qsfs --local-admin scrub resume
qsfs --local-admin heal limit loc1 off
# The page `storage` below changes the address of an agent, and `moved_cluster.rs` that of a metadata node.
page carrying-disks par loc2 'qsfs agent set-address' : 'qsfs --local-admin metad set-address' :
page certificates DIR dev/metad-1/data
page upgrade
page snapshots \
  'qsfs snapshot rm photos before-cleanup' 'qsfs umount m/then; qsfs snapshot rm photos before-cleanup' \
  'qsfs snapshot restore' 'qsfs snapshot create photos kept; qsfs umount m/photos; qsfs snapshot restore' \
  2026-12-24T18-00-00Z kept 'name=' 'mount_photos; name=' /var/lib/qsfs/backup backup-state

now=$(date --utc +%FT%T)
page retention 2026-12-20T14:00 "$now" \
  'qsfs volume rollback' 'qsfs umount m/then; qsfs umount m/photos; qsfs volume rollback'
page mounting 2026-12-20T14:00 "$now" 'qsfs mount photos@12' 'qsfs umount m/then; qsfs mount photos@1'
qsfs umount m/then
for name in cache offline failover; do
  page "$name"
  qsfs umount m/photos
done
qsfs volume create team --survive location=1
page shared-mounts
qsfs umount m/team
# Nothing is stranded here, so there is nothing to discard.
page write-behind 'qsfs cache discard --state-dir S --apply' : '--state-dir S' '--state-dir laptop' TARGET rescued \
  --write-behind '--write-behind --state-dir laptop'
qsfs umount m/team

page s3 'qsfs s3 serve photos --kit photos.kit' \
  'qsfs s3 serve photos --kit photos.kit --listen '"$s3"' & gateway=$!; trap "kill $gateway; wait" EXIT
   eventually curl --silent --fail "http://$s3/_ready"' \
  'export $(' 'keys=$('
# `packaging/test/homes` runs `init` and `join`.
page cluster 'qsfs init' : 'qsfs join' : 'qsfs volume set' : 'qsfs key export-kit' : \
  'qsfs client join' 'QSFS_CLUSTER=laptop.toml qsfs client join --name laptop'
# `stranded_data.rs` exports and discards stranded data.
page recovery 'qsfs mount' 'qsfs umount m/photos; qsfs mount' 'qsfs cache export' : 'qsfs cache discard' :
page volumes 'qsfs volume undelete photos' 'qsfs volume rm documents --apply; qsfs volume undelete documents'
page access 'part4 --kit photos.kit' 'part4 --kit combined.kit'

backend_of_n3() { qsfs backend list --json | jq -r ".backends[] | select(.node == \"n3\") | .id" | sort -n | sed -n "$1p"; }
export retired=0
# `recover/` rebuilds a cluster from a former label, and `reinstall.rs` gives disks to new agents.
page storage 'qsfs --local-admin heal away' : 'qsfs backend attach /mnt/a' ': ' \
  'qsfs agent join --token-file agent.token --name nas' ': ' '/disks/a=4TiB --backend /disks/b' '' \
  '--backend /disks/a=4TiB' '--backend disks/a=1GiB --data n3 --no-serve
   qsfs agent serve --data "$PWD/n3" & agent=$!; trap "kill $agent; wait" EXIT
   eventually qsfs agent set-delete-delay off --data n3' \
  10.0.0.3:7410 "$n3" 10.0.0.14:7410 "localhost:${n3##*:}" \
  'attach /disks/c=4TiB' 'attach --data n3 disks/c=1GiB' 'resize ID 6TiB' 'resize --data n3 "$(backend_of_n3 1)" 2GiB' \
  'replace ID /disks/a=8TiB --apply' 'replace --data n3 "$(backend_of_n3 1)" disks/b=2GiB --apply' \
  'drain ID' 'drain "$(backend_of_n3 2)"' 'qsfs --local-admin backend retire ID' \
  'retired=$((retired + 1)); eventually qsfs --local-admin backend retire "$(backend_of_n3 $retired)"' \
  'set-delete-delay 7d' 'set-delete-delay --data n3 7d' set-address 'set-address --data n3' \
  'qsfs recover' : 'qsfs agent serve --advertise' :
# `metad_members.rs` moves a node to another address, and `reinstall.rs` installs one anew.
page metadata-nodes 'qsfs --local-admin metad remove nas' : 'qsfs metad join --token-file metad.token --name nas' : \
  m2 metad-3 '10.0.1.4:7400 --data /var/lib/qsfs/metad' "$m4 --data m4 --no-serve" \
  /var/lib/qsfs/metad dev/metad-1/data /backup/ backup/ 'NAME --kit FILE' 'photos --kit moved.kit' \
  'qsfs --local-admin metad set-address' :
qsfs umount m/photos

for file in "$repository"/docs/guide/*.md; do
  name=$(basename "$file" .md)
  [[ -z $(commands "$file") || " ${followed[*]} " == *" $name "* ]] || { echo "no test follows $file"; exit 1; }
done
