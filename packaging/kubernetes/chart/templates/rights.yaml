{{- /* A role and its binding: the release, the account, and the namespace, which is empty for the whole cluster. The rules follow. */}}
{{- define "role" }}
{{- $name := print "qsfs-" (index . 1) }}{{ $kind := ternary "ClusterRole" "Role" (empty (last .)) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata: {name: {{ $name }}{{ with last . }}, namespace: {{ . }}{{ end }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ (first .).Namespace }}}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata: {name: {{ $name }}{{ with last . }}, namespace: {{ . }}{{ end }}}
rules:
{{- end }}
# The kits have a namespace of their own, so that the controller cannot read the admin's secret.
apiVersion: v1
kind: Namespace
metadata:
  name: {{ .Release.Namespace }}-kits
  annotations: {helm.sh/resource-policy: keep}
{{- range list "metad" "agent" "controller" "node" }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: qsfs-{{ . }}, namespace: {{ $.Release.Namespace }}}
{{- end }}
{{- range list "metad" "agent" }}
{{- include "role" (list $.Release . "") }}
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
{{- end }}
{{- include "role" (list .Release "metad" .Release.Namespace) }}
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
  - {apiGroups: [""], resources: [secrets], verbs: [get, update], resourceNames: [qsfs-admin, qsfs-provisioner]}
{{- include "role" (list .Release "controller" (print .Release.Namespace "-kits")) }}
  - {apiGroups: [""], resources: [secrets], verbs: [get, list, create, update, delete]}
{{- include "role" (list .Release "controller" "") }}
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
{{- include "role" (list .Release "node" "") }}
  - {apiGroups: [""], resources: [events], verbs: [create]}
---
# GKE allows these priority classes outside of kube-system only with a quota.
apiVersion: v1
kind: ResourceQuota
metadata: {name: qsfs-critical-pods, namespace: {{ .Release.Namespace }}}
spec:
  hard: {pods: "100000"}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical]}
