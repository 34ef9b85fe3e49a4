{{- $plugin := print .Values.kubeletDir "/plugins/csi.qsfs" }}
{{- range $name := list "mounts" "node" }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: qsfs-{{ $name }}, namespace: {{ $.Release.Namespace }}}
spec:
  {{- if and (eq $name "mounts") $.Values.mounts.replace }}
  # The old pod stays until the new pod has taken all its mounts.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}
  {{- else if eq $name "mounts" }}
  # The mounts of a node end with this pod, so it is never replaced by itself and has no liveness probe.
  updateStrategy: {type: OnDelete}
  {{- end }}
  selector: {matchLabels: {app: qsfs-{{ $name }}}}
  template:
    metadata:
      labels: {app: qsfs-{{ $name }}}
      {{- if eq $name "mounts" }}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9400"}
      {{- end }}
    spec:
      priorityClassName: system-node-critical
      nodeSelector: {kubernetes.io/os: linux}
      tolerations: [{operator: Exists}]
      {{- if eq $name "mounts" }}
      # A mount looks up the processes that call it, and the init process of the node reaps it.
      hostPID: true
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: {{ $.Values.mounts.stopSeconds }}
      {{- else }}
      serviceAccountName: qsfs-node
      {{- end }}
      volumes:
        - {name: kubelet, hostPath: {path: {{ $.Values.kubeletDir }}, type: Directory}}
        - {name: state, hostPath: {path: /var/lib/qsfs-csi, type: DirectoryOrCreate}}
        - {name: socket, hostPath: {path: {{ $plugin }}, type: DirectoryOrCreate}}
        - {name: registry, hostPath: {path: {{ $.Values.kubeletDir }}/plugins_registry, type: Directory}}
      containers:
        - name: driver
          image: {{ quote $.Values.image }}
          {{ include "privileged" . }}
          env: [{name: QSFS_HOST_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
          volumeMounts:
            - {name: kubelet, mountPath: {{ $.Values.kubeletDir }}, mountPropagation: Bidirectional}
            - {name: state, mountPath: /var/lib/qsfs-csi}
            - {name: socket, mountPath: /run/csi}
        {{- if eq $name "mounts" }}
          args: [csi, --node, --endpoint=/run/csi/mounts.sock, "--metrics=:9400",
                 --cache-limit={{ $.Values.mounts.cache }}{{ if $.Values.mounts.replace }}, --replace{{ end }}]
          {{- if $.Values.mounts.replace }}
          # This probe never gives up. There is no other probe, because an upgrade deletes an unready old pod at once.
          startupProbe: {tcpSocket: {port: metrics}, periodSeconds: 2, failureThreshold: 2000000000}
          {{- end }}
          ports: [{name: metrics, containerPort: 9400}]
          resources: {{ toJson $.Values.mounts.resources }}
        {{- else }}
          args: [csi, --node, --endpoint=/run/csi/csi.sock, --mounter=/run/csi/mounts.sock,
                 --node-id=$(QSFS_HOST_NAME), --events]
          resources: {{ toJson $.Values.sidecars.resources }}
          {{ include "probe" . }}
        # With SELinux, only privileged containers may connect to the socket of a privileged one.
        {{- include "sidecar" (list $.Values "privileged" "livenessprobe" "--http-endpoint=:9808") | nindent 8 }}
        {{- include "sidecar" (list $.Values "privileged" "csi-node-driver-registrar" (print "--kubelet-registration-path=" $plugin "/csi.sock")) | nindent 8 }}
            - {name: registry, mountPath: /registration}
        {{- end }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata: {name: qsfs-mounts, namespace: {{ .Release.Namespace }}}
spec:
  clusterIP: None
  selector: {app: qsfs-mounts}
  ports: [{name: metrics, port: 9400}]
