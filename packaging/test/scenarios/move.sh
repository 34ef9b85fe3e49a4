# shellcheck shell=bash
# shellcheck disable=SC2154  # `machines` shares its variables with this file.
# Every node gets a new address, one at a time. Afterwards, no address in a kit or in an old cluster file answers.

on laptop 'mount -t qsfs photos /mnt/photos -o ro,kit=photos.kit'
for machine in m1 m2 m3 n1 n2; do
  former=$(address_of "$machine")
  address=10.0.0.$((${former##*.} + 100))
  echo "$machine moves from $former to $address"
  if [ "$machine" = m3 ]; then
    # While a voter is paused, no election succeeds. So the leader reaches the other voter again, and stays the leader.
    eventually m1 'qsfs metad transfer m3'
    on m2 'systemctl kill --signal STOP qsfs-metad'
  fi
  ip -n "$machine" address del "$former/24" dev eth0
  ip -n "$machine" address add "$address/24" dev eth0
  if [ "$machine" = m3 ]; then
    eventually m3 'journalctl --unit qsfs-metad | grep -A 99 "has lost its address" | grep transferring'
    on m2 'systemctl kill --signal CONT qsfs-metad'
  fi
  if has_service "$machine" metad; then
    helper=m1
    [ "$machine" != m1 ] || helper=m2
    # If the leader has moved, the others first elect a new one.
    eventually "$helper" 'qsfs --local-admin token list'
    documented "$helper" 'qsfs --local-admin metad set-address mini 10.0.0.12:7400 --apply' \
      mini "$machine" 10.0.0.12 "$address"
    for agent in n1 n2; do eventually "$agent" "grep -F $address:7400 /var/lib/qsfs/agent/*.toml"; done
  fi
  if has_service "$machine" agent; then
    documented "$machine" 'qsfs agent set-address 10.0.0.12:7410 --apply' 10.0.0.12 "$address"
  fi
  eventually m1 'qsfs health'
  eventually m1 "echo $address >/mnt/photos/moved; qsfs sync /mnt/photos"
  eventually laptop "grep -x $address /mnt/photos/moved"
done

echo "commands, restarted services and new mounts find the cluster"
documented m1 'qsfs status'
on m1 'systemctl restart qsfs-mount@photos'
for machine in n1 n2; do on "$machine" 'systemctl restart qsfs-agent'; done
eventually m1 'qsfs health'
read_files
on laptop 'umount /mnt/photos; qsfs status'
on laptop 'mount -t qsfs photos /mnt/photos -o ro,kit=photos.kit'
on laptop 'cmp /usr/bin/bash /mnt/photos/bash; umount /mnt/photos'
