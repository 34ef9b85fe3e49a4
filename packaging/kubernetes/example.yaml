apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: notes}
spec:
  storageClassName: qsfs
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Gi}}
---
apiVersion: v1
kind: Pod
metadata: {name: notes}
spec:
  volumes: [{name: notes, persistentVolumeClaim: {claimName: notes}}]
  containers:
    - name: shell
      image: docker.io/library/debian:stable-slim
      command: [sh, -c, "date >> /notes/started && sleep infinity"]
      volumeMounts: [{name: notes, mountPath: /notes}]
