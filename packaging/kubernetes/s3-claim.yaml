# A volume for the S3 gateways. They are shared mounts, so pods can use it beside them only with ReadWriteMany.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: objects}
spec:
  storageClassName: qsfs
  accessModes: [ReadWriteMany]
  resources: {requests: {storage: 100Gi}}
