# shellcheck shell=bash
# shellcheck disable=SC2016,SC2154  # `machines` has the variables, and a machine expands quoted commands.
# The package is removed and installed again, and then purged. No scenario can follow this one.

echo "a removal disables all services, and the next installation says how to get them back"
on m1 'systemctl enable qsfs-s3@photos; apt-get remove -y qsfs >/dev/null'
on m1 '[ -z "$(find /etc/systemd/system -type l -name "qsfs-*")" ]; ! mountpoint -q /mnt/photos'
install_package m1
advice=$(grep -o 'systemctl enable --now [[:print:]]*' "$work/log")
diff <(echo "$advice") - <<<'systemctl enable --now qsfs-metad qsfs-mount@photos qsfs-s3@photos'
# A gateway cannot run beside a mount that is not shared.
on m1 "${advice% qsfs-s3@photos}"
eventually m1 'qsfs health'

echo "the files are read without n2, and a purge keeps the data"
on n2 'systemctl stop qsfs-agent'
read_files
for machine in m3 n1; do
  on "$machine" '[ "$(systemctl show --value -p NRestarts "qsfs-*")" = 0 ]'
  on "$machine" 'dpkg --purge qsfs; ls /var/lib/qsfs/*/identity'
done
