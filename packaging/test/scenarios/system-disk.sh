# shellcheck shell=bash
# shellcheck disable=SC2016,SC2154  # `machines` has the variables, and a machine expands quoted commands.
# Two machines lose their system disks, and take their data disks back: n1, which has only an agent, and m2, which also
# is a metadata node.

# join_agent MACHINE LOCATION: repeats the command of the set-up.
join_agent() {
  local disk inner=()
  # `qsfs backend replace` has put its backend into a subdirectory.
  for disk in /disks/a /disks/b; do
    ! on "$1" "[ -d $disk/qsfs ]" || inner+=("$disk=" "$disk/qsfs=")
  done
  documented m1 'qsfs --local-admin token create --role agent > agent.token'
  documented "$1" 'qsfs agent join TOKEN --location ams --backend /disks/a=4TiB --backend /disks/b=4TiB --no-serve' \
    ams "$2" 4TiB 1GiB "${inner[@]}" TOKEN "$(on m1 'cat agent.token')"
  documented "$1" 'systemctl enable --now qsfs-agent'
}

# The machine keeps only /disks. Its new system gives the user qsfs another number than the files there have.
reinstall() {
  echo "$1 loses its system disk"
  power_off "$1" KILL
  umount --recursive "$work/$1/root"
  rm -r "$work/$1"/{changes,work}
  make_system_disk "$1"
  mount_disks "$1" "$work/$1/root"
  boot "$1"
  on "$1" '[ ! -e /var/lib/qsfs ]; [ ! -e /etc/qsfs ]; adduser --quiet --system --group --no-create-home earlier'
  install_package "$1"
}

# Prints the id, the location, the node and the state of each backend.
backends() { on m1 'qsfs backend list' | awk '{ print $1, $2, $3, $4 }'; }
# rebuilt MACHINE: prints how many shards the agent has rebuilt since the machine was installed.
rebuilt() { on "$1" 'journalctl --quiet --unit qsfs-agent' | awk '/rebuilt shard/ { n++ } END { print n + 0 }'; }

echo "m2 gets disks too"
join_agent m2 par
eventually m1 'qsfs health; head -c 1M /dev/urandom >>/mnt/photos/filler; qsfs sync /mnt/photos
  qsfs backend list | awk "\$3 == \"m2\" && \$9 > 0" | grep .'
# A push during the outage would be a reason to rebuild shards.
on m1 'systemctl stop qsfs-mount@photos'
eventually m1 'qsfs health'
backends_before=$(backends)
rebuilt_before=$(rebuilt n2)

reinstall n1
eventually m1 '{ qsfs status || true; } | grep -E "(BACKEND|NODE|LOCATION)_DOWN"'
join_agent n1 ams
eventually m1 'qsfs health'

reinstall m2
eventually m1 '{ qsfs status || true; } | grep METAD_DOWN'
documented m1 'qsfs --local-admin metad remove tower --apply' tower m2
token_of_m2=$(documented m1 'qsfs --local-admin token create --role metad')
documented m2 'qsfs metad join TOKEN --location par' TOKEN "$token_of_m2"
documented m2 'systemctl enable --now qsfs-metad'
join_agent m2 par
eventually m1 'qsfs health; qsfs status | grep "3 of 3 voters"'

echo "the backends are the same, nothing was rebuilt, and the disks of n1 alone have the files"
runs_as n1 agent qsfs
runs_as m2 agent qsfs
diff <(echo "$backends_before") <(backends)
diff <(echo "n1 0, m2 0, n2 $rebuilt_before") <(echo "n1 $(rebuilt n1), m2 $(rebuilt m2), n2 $(rebuilt n2)")
on m1 'systemctl start qsfs-mount@photos'
for machine in m2 n2; do on "$machine" 'systemctl stop qsfs-agent'; done
read_files
for machine in m2 n2; do on "$machine" 'systemctl start qsfs-agent'; done
