apiVersion: apps/v1
kind: Deployment
metadata: {name: qsfs-controller, namespace: {{ .Release.Namespace }}}
spec:
  # Mounted volumes do not need it, so one is enough.
  replicas: {{ if .Values.stopped }}0{{ else }}1{{ end }}
  strategy: {type: Recreate}
  selector: {matchLabels: {app: qsfs-controller}}
  template:
    metadata: {labels: {app: qsfs-controller}}
    spec:
      serviceAccountName: qsfs-controller
      priorityClassName: system-cluster-critical
      {{ include "user" . }}
      volumes:
        - {name: socket, emptyDir: {}}
        - {name: state, emptyDir: {}}
        - {name: certificate, secret: {secretName: qsfs-provisioner, defaultMode: 0440}}
      containers:
        - name: driver
          image: {{ quote .Values.image }}
          args:
            - csi
            - --controller
            - --endpoint=/run/csi/csi.sock
            - --cluster=/etc/qsfs/cluster.toml
            - --state-dir=/var/lib/qsfs
            - --namespace={{ .Release.Namespace }}-kits
          resources: {{ toJson .Values.controller.resources }}
          {{ include "probe" . }}
          {{ include "unprivileged" . }}
          volumeMounts:
            - {name: socket, mountPath: /run/csi}
            - {name: state, mountPath: /var/lib/qsfs}
            - {name: certificate, mountPath: /etc/qsfs}
        {{- include "sidecar" (list .Values "unprivileged" "csi-provisioner" "--timeout=10m" "--worker-threads=4" "--extra-create-metadata") | nindent 8 }}
        {{- include "sidecar" (list .Values "unprivileged" "csi-resizer" "--timeout=1m" "--handle-volume-inuse-error=false") | nindent 8 }}
        {{- include "sidecar" (list .Values "unprivileged" "csi-snapshotter" "--timeout=2m" "--worker-threads=4") | nindent 8 }}
        {{- include "sidecar" (list .Values "unprivileged" "livenessprobe" "--http-endpoint=:9808") | nindent 8 }}
