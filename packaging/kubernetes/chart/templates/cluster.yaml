{{- range $role, $port := dict "metad" 7400 "agent" 7410 }}
{{- $values := get $.Values $role }}
{{- $notify := and (eq $role "metad") $.Values.notify | default dict }}
{{- if $values.replicas }}
---
apiVersion: v1
kind: Service
metadata: {name: qsfs-{{ $role }}, namespace: {{ $.Release.Namespace }}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: qsfs-{{ $role }}}
  ports: [{name: qsfs, port: {{ $port }}}, {name: metrics, port: 9400}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: qsfs-{{ $role }}, namespace: {{ $.Release.Namespace }}}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: qsfs-{{ $role }}}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: qsfs-{{ $role }}, namespace: {{ $.Release.Namespace }}}
spec:
  serviceName: qsfs-{{ $role }}
  replicas: {{ if and $.Values.stopped (eq $role "agent") }}0{{ else }}{{ $values.replicas }}{{ end }}
  podManagementPolicy: Parallel
  minReadySeconds: 30
  selector: {matchLabels: {app: qsfs-{{ $role }}}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ $values.disk }}}}
        {{- with $values.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
  template:
    metadata:
      labels: {app: qsfs-{{ $role }}}
      {{- with $notify.url }}
      # A new URL restarts the pods. The hash is too short to confirm a guess of the URL.
      annotations: {qsfs/notify-url: {{ toString . | sha256sum | trunc 4 | quote }}}
      {{- end }}
    spec:
      serviceAccountName: qsfs-{{ $role }}
      priorityClassName: system-cluster-critical
      {{ include "user" . }}
      nodeSelector: {{ toJson $values.nodeSelector }}
      topologySpreadConstraints:
        - topologyKey: {{ $.Values.locationLabel }}
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector: {matchLabels: {app: qsfs-{{ $role }}}}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {app: qsfs-{{ $role }}}}
      volumes:
        - name: admin
          secret: {secretName: qsfs-admin, optional: {{ eq $role "metad" }}, defaultMode: 0440}
        {{- with $notify.caSecret }}
        - name: notify-ca
          secret: {secretName: {{ quote . }}, optional: true}
        {{- end }}
      {{- if and $.Values.stopped (eq $role "metad") }}
      # The node does not run, so that commands in this container can change its data.
      containers:
        {{- include "secrets" (list $ $values.resources) | nindent 8 }}
      {{- else }}
      initContainers:
        - name: join
          image: {{ quote $.Values.image }}
          args:
            - kubernetes
            - join
            - {{ $role }}
            - --cluster=/etc/qsfs/cluster.toml
            - --pod=$(POD)
            - --node=$(NODE)
            - --label={{ $.Values.locationLabel }}
            - --data=/var/lib/qsfs/{{ $role }}
            - --
            - --advertise=$(POD).qsfs-{{ $role }}.{{ $.Release.Namespace }}.svc:{{ $port }}
            {{- with $values.capacity }}
            - --backend=/var/lib/qsfs/backend={{ . }}
            {{- end }}
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            {{- with $values.signatures }}
            - {name: QSFS_SIGNATURES, value: {{ quote . }}}
            {{- end }}
          resources: {{ toJson $values.resources }}
          {{ include "unprivileged" . }}
          volumeMounts: [{name: data, mountPath: /var/lib/qsfs}, {name: admin, mountPath: /etc/qsfs}]
      containers:
        - name: {{ $role }}
          image: {{ quote $.Values.image }}
          args: [{{ $role }}, serve, --data=/var/lib/qsfs/{{ $role }}, "--metrics=:9400"]
          {{- with $notify }}
          env:
            # The secret is optional, because the cluster needs this node more than its notifications.
            - name: QSFS_NOTIFY
              valueFrom:
                secretKeyRef: {name: {{ .existingSecret | default "qsfs-notify" | quote }}, key: url, optional: true}
            - {name: QSFS_NOTIFY_AFTER, value: {{ .after | default "1m" | quote }}}
            {{- if .caSecret }}
            - {name: SSL_CERT_FILE, value: /etc/qsfs-notify/ca.crt}
            {{- end }}
          {{- end }}
          startupProbe: {tcpSocket: {port: {{ $port }}}, failureThreshold: 180}
          readinessProbe: {tcpSocket: {port: {{ $port }}}}
          livenessProbe: {httpGet: {path: /metrics, port: 9400}, timeoutSeconds: 5, failureThreshold: 12}
          resources: {{ toJson $values.resources }}
          {{ include "unprivileged" . }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/qsfs}
        {{- if eq $role "metad" }}
            - {name: admin, mountPath: /etc/qsfs}
            {{- if $notify.caSecret }}
            - {name: notify-ca, mountPath: /etc/qsfs-notify}
            {{- end }}
        {{- include "secrets" (list $ $.Values.sidecars.resources) | nindent 8 }}
        {{- end }}
      {{- end }}
{{- end }}
{{- end }}
