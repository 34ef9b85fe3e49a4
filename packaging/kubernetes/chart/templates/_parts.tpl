{{- define "unprivileged" -}}
securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
{{- end }}

{{- define "privileged" -}}
securityContext: {privileged: true}
{{- end }}

{{- define "user" -}}
securityContext: {runAsUser: 7400, runAsGroup: 7400, fsGroup: 7400, fsGroupChangePolicy: OnRootMismatch}
{{- end }}

{{- define "probe" -}}
livenessProbe: {httpGet: {path: /healthz, port: 9808}, timeoutSeconds: 5, failureThreshold: 6}
{{- end }}

{{/* A container of the Kubernetes storage project: the values, its security context, its name, and its options. */}}
{{- define "sidecar" -}}
{{- $all := (first .).sidecars }}{{ $name := index . 2 -}}
- name: {{ $name }}
  image: {{ $all.registry }}/{{ $name }}:{{ get $all $name }}
  args: {{ prepend (slice . 3) "--csi-address=/run/csi/csi.sock" | toJson }}
  resources: {{ toJson $all.resources }}
  {{ include (index . 1) . }}
  volumeMounts:
    - {name: socket, mountPath: /run/csi}
{{- end }}

{{/* The container of a metadata node that keeps the secrets current: the top of the chart, and its resources. */}}
{{- define "secrets" -}}
- name: secrets
  image: {{ quote (first .).Values.image }}
  args: [kubernetes, secrets, --authority=/var/lib/qsfs/metad, --namespace={{ (first .).Release.Namespace }}]
  resources: {{ toJson (last .) }}
  {{ include "unprivileged" . }}
  volumeMounts: [{name: data, mountPath: /var/lib/qsfs}]
{{- end }}
