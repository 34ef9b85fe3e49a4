---
# Source: qsfs/templates/rights.yaml
# The kits have a namespace of their own, so that the controller cannot read the admin's secret.
apiVersion: v1
kind: Namespace
metadata:
  name: qsfs-kits
  annotations: {helm.sh/resource-policy: keep}
---
# Source: qsfs/templates/rights.yaml
# GKE allows these priority classes outside of kube-system only with a quota.
apiVersion: v1
kind: ResourceQuota
metadata: {name: qsfs-critical-pods, namespace: qsfs}
spec:
  hard: {pods: "100000"}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical]}

---
# Source: qsfs/templates/cluster.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: qsfs-agent, namespace: qsfs}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: qsfs-agent}}
---
# Source: qsfs/templates/cluster.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: qsfs-metad, namespace: qsfs}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: qsfs-metad}}
---
# Source: qsfs/templates/rights.yaml
apiVersion: v1
kind: ServiceAccount
metadata: {name: qsfs-metad, namespace: qsfs}
---
# Source: qsfs/templates/rights.yaml
apiVersion: v1
kind: ServiceAccount
metadata: {name: qsfs-agent, namespace: qsfs}
---
# Source: qsfs/templates/rights.yaml
apiVersion: v1
kind: ServiceAccount
metadata: {name: qsfs-controller, namespace: qsfs}
---
# Source: qsfs/templates/rights.yaml
apiVersion: v1
kind: ServiceAccount
metadata: {name: qsfs-node, namespace: qsfs}
---
# Source: qsfs/templates/notify.yaml
# The URL of the webhook, or "off". Without that word, a node would keep the URL that it had.
apiVersion: v1
kind: Secret
metadata: {name: qsfs-notify, namespace: qsfs}
data: {url: "b2Zm"}

---
# Source: qsfs/templates/classes.yaml
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: qsfs}
provisioner: csi.qsfs
allowVolumeExpansion: true
reclaimPolicy: Delete
parameters:
  csi.storage.k8s.io/node-stage-secret-name: ${pv.name}
  csi.storage.k8s.io/node-stage-secret-namespace: qsfs-kits
  survive: "location=1"

---
# Source: qsfs/templates/rights.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: qsfs-metad}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
# Source: qsfs/templates/rights.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: qsfs-agent}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
# Source: qsfs/templates/rights.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: qsfs-controller}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses, csinodes], verbs: [get, list, watch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots, volumesnapshotclasses], verbs: [get, list, watch]}
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents, volumesnapshotcontents/status]
    verbs: [get, list, watch, update, patch]
---
# Source: qsfs/templates/rights.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: qsfs-node}
rules:
  - {apiGroups: [""], resources: [events], verbs: [create]}
---
# Source: qsfs/templates/rights.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: qsfs-metad}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: qsfs-metad}
subjects: [{kind: ServiceAccount, name: qsfs-metad, namespace: qsfs}]
---
# Source: qsfs/templates/rights.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: qsfs-agent}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: qsfs-agent}
subjects: [{kind: ServiceAccount, name: qsfs-agent, namespace: qsfs}]
---
# Source: qsfs/templates/rights.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: qsfs-controller}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: qsfs-controller}
subjects: [{kind: ServiceAccount, name: qsfs-controller, namespace: qsfs}]
---
# Source: qsfs/templates/rights.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: qsfs-node}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: qsfs-node}
subjects: [{kind: ServiceAccount, name: qsfs-node, namespace: qsfs}]
---
# Source: qsfs/templates/rights.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: qsfs-metad, namespace: qsfs}
rules:
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
  - {apiGroups: [""], resources: [secrets], verbs: [get, update], resourceNames: [qsfs-admin, qsfs-provisioner]}
---
# Source: qsfs/templates/rights.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: qsfs-controller, namespace: qsfs-kits}
rules:
  - {apiGroups: [""], resources: [secrets], verbs: [get, list, create, update, delete]}
---
# Source: qsfs/templates/rights.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: qsfs-metad, namespace: qsfs}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: qsfs-metad}
subjects: [{kind: ServiceAccount, name: qsfs-metad, namespace: qsfs}]
---
# Source: qsfs/templates/rights.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: qsfs-controller, namespace: qsfs-kits}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: qsfs-controller}
subjects: [{kind: ServiceAccount, name: qsfs-controller, namespace: qsfs}]
---
# Source: qsfs/templates/cluster.yaml
apiVersion: v1
kind: Service
metadata: {name: qsfs-agent, namespace: qsfs}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: qsfs-agent}
  ports: [{name: qsfs, port: 7410}, {name: metrics, port: 9400}]
---
# Source: qsfs/templates/cluster.yaml
apiVersion: v1
kind: Service
metadata: {name: qsfs-metad, namespace: qsfs}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: qsfs-metad}
  ports: [{name: qsfs, port: 7400}, {name: metrics, port: 9400}]
---
# Source: qsfs/templates/nodes.yaml
apiVersion: v1
kind: Service
metadata: {name: qsfs-mounts, namespace: qsfs}
spec:
  clusterIP: None
  selector: {app: qsfs-mounts}
  ports: [{name: metrics, port: 9400}]

---
# Source: qsfs/templates/nodes.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: qsfs-mounts, namespace: qsfs}
spec:
  # The mounts of a node end with this pod, so it is never replaced by itself and has no liveness probe.
  updateStrategy: {type: OnDelete}
  selector: {matchLabels: {app: qsfs-mounts}}
  template:
    metadata:
      labels: {app: qsfs-mounts}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9400"}
    spec:
      priorityClassName: system-node-critical
      nodeSelector: {kubernetes.io/os: linux}
      tolerations: [{operator: Exists}]
      # A mount looks up the processes that call it, and the init process of the node reaps it.
      hostPID: true
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 1500
      volumes:
        - {name: kubelet, hostPath: {path: /var/lib/kubelet, type: Directory}}
        - {name: state, hostPath: {path: /var/lib/qsfs-csi, type: DirectoryOrCreate}}
        - {name: socket, hostPath: {path: /var/lib/kubelet/plugins/csi.qsfs, type: DirectoryOrCreate}}
        - {name: registry, hostPath: {path: /var/lib/kubelet/plugins_registry, type: Directory}}
      containers:
        - name: driver
          image: "localhost/qsfs:0.11.0"
          securityContext: {privileged: true}
          env: [{name: QSFS_HOST_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
          volumeMounts:
            - {name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional}
            - {name: state, mountPath: /var/lib/qsfs-csi}
            - {name: socket, mountPath: /run/csi}
          args: [csi, --node, --endpoint=/run/csi/mounts.sock, "--metrics=:9400",
                 --cache-limit=10GiB]
          ports: [{name: metrics, containerPort: 9400}]
          resources: {"limits":{"memory":"16Gi"},"requests":{"cpu":"250m","memory":"512Mi"}}
---
# Source: qsfs/templates/nodes.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: qsfs-node, namespace: qsfs}
spec:
  selector: {matchLabels: {app: qsfs-node}}
  template:
    metadata:
      labels: {app: qsfs-node}
    spec:
      priorityClassName: system-node-critical
      nodeSelector: {kubernetes.io/os: linux}
      tolerations: [{operator: Exists}]
      serviceAccountName: qsfs-node
      volumes:
        - {name: kubelet, hostPath: {path: /var/lib/kubelet, type: Directory}}
        - {name: state, hostPath: {path: /var/lib/qsfs-csi, type: DirectoryOrCreate}}
        - {name: socket, hostPath: {path: /var/lib/kubelet/plugins/csi.qsfs, type: DirectoryOrCreate}}
        - {name: registry, hostPath: {path: /var/lib/kubelet/plugins_registry, type: Directory}}
      containers:
        - name: driver
          image: "localhost/qsfs:0.11.0"
          securityContext: {privileged: true}
          env: [{name: QSFS_HOST_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
          volumeMounts:
            - {name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional}
            - {name: state, mountPath: /var/lib/qsfs-csi}
            - {name: socket, mountPath: /run/csi}
          args: [csi, --node, --endpoint=/run/csi/csi.sock, --mounter=/run/csi/mounts.sock,
                 --node-id=$(QSFS_HOST_NAME), --events]
          resources: {"limits":{"memory":"512Mi"},"requests":{"cpu":"10m","memory":"32Mi"}}
          livenessProbe: {httpGet: {path: /healthz, port: 9808}, timeoutSeconds: 5, failureThreshold: 6}
        # With SELinux, only privileged containers may connect to the socket of a privileged one.
        - name: livenessprobe
          image: registry.k8s.io/sig-storage/livenessprobe:v2.15.0
          args: ["--csi-address=/run/csi/csi.sock","--http-endpoint=:9808"]
          resources: {"limits":{"memory":"512Mi"},"requests":{"cpu":"10m","memory":"32Mi"}}
          securityContext: {privileged: true}
          volumeMounts:
            - {name: socket, mountPath: /run/csi}
        - name: csi-node-driver-registrar
          image: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.13.0
          args: ["--csi-address=/run/csi/csi.sock","--kubelet-registration-path=/var/lib/kubelet/plugins/csi.qsfs/csi.sock"]
          resources: {"limits":{"memory":"512Mi"},"requests":{"cpu":"10m","memory":"32Mi"}}
          securityContext: {privileged: true}
          volumeMounts:
            - {name: socket, mountPath: /run/csi}
            - {name: registry, mountPath: /registration}
---
# Source: qsfs/templates/controller.yaml
apiVersion: apps/v1
kind: Deployment
metadata: {name: qsfs-controller, namespace: qsfs}
spec:
  # Mounted volumes do not need it, so one is enough.
  replicas: 1
  strategy: {type: Recreate}
  selector: {matchLabels: {app: qsfs-controller}}
  template:
    metadata: {labels: {app: qsfs-controller}}
    spec:
      serviceAccountName: qsfs-controller
      priorityClassName: system-cluster-critical
      securityContext: {runAsUser: 7400, runAsGroup: 7400, fsGroup: 7400, fsGroupChangePolicy: OnRootMismatch}
      volumes:
        - {name: socket, emptyDir: {}}
        - {name: state, emptyDir: {}}
        - {name: certificate, secret: {secretName: qsfs-provisioner, defaultMode: 0440}}
      containers:
        - name: driver
          image: "localhost/qsfs:0.11.0"
          args:
            - csi
            - --controller
            - --endpoint=/run/csi/csi.sock
            - --cluster=/etc/qsfs/cluster.toml
            - --state-dir=/var/lib/qsfs
            - --namespace=qsfs-kits
          resources: {"limits":{"memory":"4Gi"},"requests":{"cpu":"50m","memory":"128Mi"}}
          livenessProbe: {httpGet: {path: /healthz, port: 9808}, timeoutSeconds: 5, failureThreshold: 6}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: socket, mountPath: /run/csi}
            - {name: state, mountPath: /var/lib/qsfs}
            - {name: certificate, mountPath: /etc/qsfs}
        - name: csi-provisioner
          image: registry.k8s.io/sig-storage/csi-provisioner:v5.2.0
          args: ["--csi-address=/run/csi/csi.sock","--timeout=10m","--worker-threads=4","--extra-create-metadata"]
          resources: {"limits":{"memory":"512Mi"},"requests":{"cpu":"10m","memory":"32Mi"}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: socket, mountPath: /run/csi}
        - name: csi-resizer
          image: registry.k8s.io/sig-storage/csi-resizer:v1.13.2
          args: ["--csi-address=/run/csi/csi.sock","--timeout=1m","--handle-volume-inuse-error=false"]
          resources: {"limits":{"memory":"512Mi"},"requests":{"cpu":"10m","memory":"32Mi"}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: socket, mountPath: /run/csi}
        - name: csi-snapshotter
          image: registry.k8s.io/sig-storage/csi-snapshotter:v8.2.0
          args: ["--csi-address=/run/csi/csi.sock","--timeout=2m","--worker-threads=4"]
          resources: {"limits":{"memory":"512Mi"},"requests":{"cpu":"10m","memory":"32Mi"}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: socket, mountPath: /run/csi}
        - name: livenessprobe
          image: registry.k8s.io/sig-storage/livenessprobe:v2.15.0
          args: ["--csi-address=/run/csi/csi.sock","--http-endpoint=:9808"]
          resources: {"limits":{"memory":"512Mi"},"requests":{"cpu":"10m","memory":"32Mi"}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: socket, mountPath: /run/csi}

---
# Source: qsfs/templates/cluster.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: qsfs-agent, namespace: qsfs}
spec:
  serviceName: qsfs-agent
  replicas: 3
  podManagementPolicy: Parallel
  minReadySeconds: 30
  selector: {matchLabels: {app: qsfs-agent}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 100Gi}}
  template:
    metadata:
      labels: {app: qsfs-agent}
    spec:
      serviceAccountName: qsfs-agent
      priorityClassName: system-cluster-critical
      securityContext: {runAsUser: 7400, runAsGroup: 7400, fsGroup: 7400, fsGroupChangePolicy: OnRootMismatch}
      nodeSelector: {}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector: {matchLabels: {app: qsfs-agent}}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {app: qsfs-agent}}
      volumes:
        - name: admin
          secret: {secretName: qsfs-admin, optional: false, defaultMode: 0440}
      initContainers:
        - name: join
          image: "localhost/qsfs:0.11.0"
          args:
            - kubernetes
            - join
            - agent
            - --cluster=/etc/qsfs/cluster.toml
            - --pod=$(POD)
            - --node=$(NODE)
            - --label=topology.kubernetes.io/zone
            - --data=/var/lib/qsfs/agent
            - --
            - --advertise=$(POD).qsfs-agent.qsfs.svc:7410
            - --backend=/var/lib/qsfs/backend=90GiB
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          resources: {"limits":{"memory":"2Gi"},"requests":{"cpu":"250m","memory":"256Mi"}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: data, mountPath: /var/lib/qsfs}, {name: admin, mountPath: /etc/qsfs}]
      containers:
        - name: agent
          image: "localhost/qsfs:0.11.0"
          args: [agent, serve, --data=/var/lib/qsfs/agent, "--metrics=:9400"]
          startupProbe: {tcpSocket: {port: 7410}, failureThreshold: 180}
          readinessProbe: {tcpSocket: {port: 7410}}
          livenessProbe: {httpGet: {path: /metrics, port: 9400}, timeoutSeconds: 5, failureThreshold: 12}
          resources: {"limits":{"memory":"2Gi"},"requests":{"cpu":"250m","memory":"256Mi"}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /var/lib/qsfs}
---
# Source: qsfs/templates/cluster.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: qsfs-metad, namespace: qsfs}
spec:
  serviceName: qsfs-metad
  replicas: 3
  podManagementPolicy: Parallel
  minReadySeconds: 30
  selector: {matchLabels: {app: qsfs-metad}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 20Gi}}
  template:
    metadata:
      labels: {app: qsfs-metad}
    spec:
      serviceAccountName: qsfs-metad
      priorityClassName: system-cluster-critical
      securityContext: {runAsUser: 7400, runAsGroup: 7400, fsGroup: 7400, fsGroupChangePolicy: OnRootMismatch}
      nodeSelector: {}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector: {matchLabels: {app: qsfs-metad}}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {app: qsfs-metad}}
      volumes:
        - name: admin
          secret: {secretName: qsfs-admin, optional: true, defaultMode: 0440}
      initContainers:
        - name: join
          image: "localhost/qsfs:0.11.0"
          args:
            - kubernetes
            - join
            - metad
            - --cluster=/etc/qsfs/cluster.toml
            - --pod=$(POD)
            - --node=$(NODE)
            - --label=topology.kubernetes.io/zone
            - --data=/var/lib/qsfs/metad
            - --
            - --advertise=$(POD).qsfs-metad.qsfs.svc:7400
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: QSFS_SIGNATURES, value: "ecdsa"}
          resources: {"limits":{"memory":"4Gi"},"requests":{"cpu":"250m","memory":"512Mi"}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: data, mountPath: /var/lib/qsfs}, {name: admin, mountPath: /etc/qsfs}]
      containers:
        - name: metad
          image: "localhost/qsfs:0.11.0"
          args: [metad, serve, --data=/var/lib/qsfs/metad, "--metrics=:9400"]
          env:
            # The secret is optional, because the cluster needs this node more than its notifications.
            - name: QSFS_NOTIFY
              valueFrom:
                secretKeyRef: {name: "qsfs-notify", key: url, optional: true}
            - {name: QSFS_NOTIFY_AFTER, value: "1m"}
          startupProbe: {tcpSocket: {port: 7400}, failureThreshold: 180}
          readinessProbe: {tcpSocket: {port: 7400}}
          livenessProbe: {httpGet: {path: /metrics, port: 9400}, timeoutSeconds: 5, failureThreshold: 12}
          resources: {"limits":{"memory":"4Gi"},"requests":{"cpu":"250m","memory":"512Mi"}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /var/lib/qsfs}
            - {name: admin, mountPath: /etc/qsfs}
        - name: secrets
          image: "localhost/qsfs:0.11.0"
          args: [kubernetes, secrets, --authority=/var/lib/qsfs/metad, --namespace=qsfs]
          resources: {"limits":{"memory":"512Mi"},"requests":{"cpu":"10m","memory":"32Mi"}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: data, mountPath: /var/lib/qsfs}]

---
# Source: qsfs/templates/classes.yaml
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: csi.qsfs}
spec:
  # The lease of a volume keeps a second writer out.
  attachRequired: false
  fsGroupPolicy: File
  # The driver posts events about these pods.
  podInfoOnMount: true
