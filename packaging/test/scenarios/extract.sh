# shellcheck shell=bash
# shellcheck disable=SC2016,SC2154  # `machines` has the variables, and a machine expands quoted commands.
# With all services stopped, the kit and the disks of one location give the files.

on m1 'ln -sf bash /mnt/photos/link; qsfs sync /mnt/photos'
on m1 'cd /mnt/photos; find . -type f -exec sha256sum {} + >~/files.sum'
on m1 'systemctl stop qsfs-mount@photos'
for machine in m1 m2 m3 n1 n2; do
  on "$machine" 'systemctl stop qsfs-metad qsfs-agent'
done
has_files='sha256sum --quiet --check ../files.sum; [ "$(readlink link)" = bash ]'
disks_state='find /disks -printf "%p %U %m %T@\n" -type f -exec sha256sum {} + | sort'

echo "root extracts the files on n1, and leaves the disks as they were"
copy m1 n1 photos.kit files.sum
before=$(on n1 "$disks_state")
on n1 'qsfs extract --kit photos.kit --from /disks/a --from /disks/b --to files'
on n1 "cd files; $has_files"
diff <(echo "$before") <(on n1 "$disks_state")

echo "an ordinary user extracts them on the laptop, from disks that this user may only read"
on n1 'tar c -C / disks root/photos.kit root/files.sum' | on laptop 'mkdir /srv/heir; tar x -C /srv/heir'
on laptop 'useradd --create-home heir; cd /srv/heir; chown -R root: disks; chmod -R a+rX,go-w disks
  install -o heir -m 600 root/* ~heir/'
on laptop 'su - heir -c "qsfs extract --kit photos.kit --from /srv/heir/disks/a --from /srv/heir/disks/b --to files"'
on laptop "cd ~heir/files; $has_files"

for machine in m1 m2 m3 n1 n2; do
  for role in metad agent; do
    ! has_service "$machine" "$role" || on "$machine" "systemctl start --no-block qsfs-$role"
  done
done
eventually m1 'qsfs token list'
on m1 'systemctl start qsfs-mount@photos'
