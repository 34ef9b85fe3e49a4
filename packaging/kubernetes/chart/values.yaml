# docs/reference/kubernetes.md lists the values that cannot be changed after the installation.

# Built from packaging/Containerfile. The default can never be pulled from a public registry.
image: localhost/qsfs:0.11.0
# The label of nodes whose values become locations.
locationLabel: topology.kubernetes.io/zone
kubeletDir: /var/lib/kubelet
# Stops the metadata nodes, the agents and the controller, so that the certificate authority can be replaced.
stopped: false

# With 0 replicas of both, the driver uses a cluster outside of Kubernetes.
metad:
  replicas: 3
  # ecdsa, or the quantum-safe ml-dsa. Only a new cluster takes it; later, replace the authority.
  signatures: ecdsa
  # The class of its disk, best a local one. Empty is the default class, which must not be qsfs.
  storageClass: ""
  disk: 20Gi
  nodeSelector: {}
  resources: {requests: {cpu: 250m, memory: 512Mi}, limits: {memory: 4Gi}}
agent:
  replicas: 3
  storageClass: ""
  disk: 100Gi
  # What it may store there. Tails need up to 4 GiB more.
  capacity: 90GiB
  nodeSelector: {}
  resources: {requests: {cpu: 250m, memory: 256Mi}, limits: {memory: 2Gi}}

# The webhook to which the metadata nodes send findings. Without url and existingSecret, they send nothing.
notify:
  # The chart stores it in the secret qsfs-notify.
  url: ""
  # Instead of url: a secret with the key url, in the namespace of the release.
  existingSecret: ""
  # A secret with the key ca.crt, which is trusted instead of the authorities of the image.
  caSecret: ""
  # How long a finding must last, or be gone, before that is sent.
  after: 1m

controller:
  resources: {requests: {cpu: 50m, memory: 128Mi}, limits: {memory: 4Gi}}
mounts:
  # For each volume, in /var/lib/qsfs-csi of its node.
  cache: 10GiB
  # Time for the last push when the pod is deleted. A mount keeps at most 20 minutes of upload waiting.
  stopSeconds: 1500
  # Whether an upgrade moves the mounts of each node to a new pod, without a drain. A node then needs room for two such
  # pods. The upgrade waits at a node whose mounts are too old for that, until that node is drained.
  replace: false
  # For all volumes of a node. A busy one needs up to 512 MiB; at the limit, all are killed.
  resources: {requests: {cpu: 250m, memory: 512Mi}, limits: {memory: 16Gi}}

# S3 gateways. They run in the namespace of the kits.
s3:
  # The PersistentVolume of a claim with ReadWriteMany. Without it, there are no gateways.
  volume: ""
  replicas: 2
  service: {type: ClusterIP, port: 9000}
  # A secret with tls.crt and tls.key, in the namespace of the kits. Without it, the gateways serve plain HTTP.
  tlsSecret: ""
  # With s3.example.org, a bucket is also served at BUCKET.s3.example.org.
  domains: []
  # For each gateway, on the disk of its node.
  cache: 10GiB
  # Further options of `qsfs s3 serve`.
  options: []
  nodeSelector: {}
  resources: {requests: {cpu: 250m, memory: 512Mi}, limits: {memory: 4Gi}}

storageClass:
  reclaimPolicy: Delete
  parameters: {survive: location=1}

sidecars:
  registry: registry.k8s.io/sig-storage
  csi-provisioner: v5.2.0
  csi-resizer: v1.13.2
  csi-snapshotter: v8.2.0
  csi-node-driver-registrar: v2.13.0
  livenessprobe: v2.15.0
  resources: {requests: {cpu: 10m, memory: 32Mi}, limits: {memory: 512Mi}}
