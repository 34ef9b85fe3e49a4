# A pod that writes and syncs all the time, and much more when it is told to end. It notes the checksum of each synced
# file on its node, where the test finds it.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec:
  storageClassName: qsfs
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Gi}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: writer}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: writer}}
  template:
    metadata: {labels: {app: writer}}
    spec:
      volumes:
        - {name: data, persistentVolumeClaim: {claimName: data}}
        - {name: synced, hostPath: {path: /var/log/synced, type: DirectoryOrCreate}}
      containers:
        - name: writer
          image: localhost/pause:1
          volumeMounts: [{name: data, mountPath: /data}, {name: synced, mountPath: /synced}]
          command:
            - sh
            - -c
            - |
              write() {
                count=$((count + 1)); file=/data/$HOSTNAME-$count
                head -c $1 /dev/urandom >/tmp/next && dd if=/tmp/next of=$file bs=1M conv=fsync 2>/dev/null &&
                  echo "$(md5sum </tmp/next | cut -c 1-32)  $file" >>/synced/$HOSTNAME
              }
              trap 'write 20000000; exit' TERM
              while :; do write 20000; sleep 2 & wait; done
