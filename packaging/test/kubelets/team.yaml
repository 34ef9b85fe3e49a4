# Two pods on different nodes share a volume, and are replaced by rolling updates. Each appends to one log, and notes
# every line that it has closed, or its failure, on its node, where the test finds it.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: team}
spec:
  storageClassName: qsfs
  accessModes: [ReadWriteMany]
  resources: {requests: {storage: 1Gi}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: team}
spec:
  replicas: 2
  strategy: {rollingUpdate: {maxUnavailable: 0}}
  selector: {matchLabels: {app: team}}
  template:
    metadata: {labels: {app: team}}
    spec:
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: team}}}
      volumes:
        - {name: data, persistentVolumeClaim: {claimName: team}}
        - {name: appended, hostPath: {path: /var/log/appended, type: DirectoryOrCreate}}
      containers:
        - name: appender
          image: localhost/pause:1
          volumeMounts: [{name: data, mountPath: /data}, {name: appended, mountPath: /appended}]
          readinessProbe: {exec: {command: [sh, -c, test -s /appended/$HOSTNAME]}, periodSeconds: 2}
          command:
            - sh
            - -c
            - |
              trap exit TERM
              while :; do
                count=$((count + 1)); line=$HOSTNAME-$count
                echo $line >>/data/log || line=failed-$line
                echo $line >>/appended/$HOSTNAME
                sleep 1 & wait
              done
