apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: csi.qsfs}
spec:
  # The lease of a volume keeps a second writer out.
  attachRequired: false
  fsGroupPolicy: File
  # The driver posts events about these pods.
  podInfoOnMount: true
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: qsfs}
provisioner: csi.qsfs
allowVolumeExpansion: true
reclaimPolicy: {{ .Values.storageClass.reclaimPolicy }}
parameters:
  csi.storage.k8s.io/node-stage-secret-name: ${pv.name}
  csi.storage.k8s.io/node-stage-secret-namespace: {{ .Release.Namespace }}-kits
  {{- range $name, $value := .Values.storageClass.parameters }}
  {{ $name }}: {{ quote $value }}
  {{- end }}
{{- if .Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1" }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata: {name: qsfs}
driver: csi.qsfs
deletionPolicy: Delete
{{- end }}
