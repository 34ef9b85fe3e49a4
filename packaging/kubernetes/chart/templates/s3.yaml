{{- /* After an upgrade with --reuse-values, there may be no values for s3 at all. */}}
{{- if (.Values.s3).volume }}
{{- $s3 := .Values.s3 }}
{{- /* A pod can mount only the secrets of its own namespace, and the controller would not renew a copy of the kit. */}}
{{- $namespace := print .Release.Namespace "-kits" }}
apiVersion: v1
kind: Service
metadata: {name: qsfs-s3, namespace: {{ $namespace }}}
spec:
  type: {{ $s3.service.type }}
  selector: {app: qsfs-s3}
  ports: [{name: s3, port: {{ $s3.service.port }}, targetPort: s3}]
---
# The metrics need no key, so they are not part of a service that may be reachable from outside.
apiVersion: v1
kind: Service
metadata: {name: qsfs-s3-metrics, namespace: {{ $namespace }}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: qsfs-s3}
  ports: [{name: metrics, port: 9400}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: qsfs-s3, namespace: {{ $namespace }}}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: qsfs-s3}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: qsfs-s3, namespace: {{ $namespace }}}
spec:
  replicas: {{ $s3.replicas }}
  strategy: {rollingUpdate: {maxUnavailable: 0, maxSurge: 1}}
  selector: {matchLabels: {app: qsfs-s3}}
  template:
    metadata:
      labels: {app: qsfs-s3}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9400"}
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: {{ .Values.mounts.stopSeconds }}
      {{ include "user" . }}
      nodeSelector: {{ toJson $s3.nodeSelector }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector: {matchLabels: {app: qsfs-s3}}
          matchLabelKeys: [pod-template-hash]
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: {{ .Values.locationLabel }}
                labelSelector: {matchLabels: {app: qsfs-s3}}
      volumes:
        # The agents have every object before its upload is answered, so the state need not outlive the pod.
        - {name: state, emptyDir: {}}
        - {name: tmp, emptyDir: {}}
        - {name: kit, secret: {secretName: {{ quote $s3.volume }}, defaultMode: 0440}}
        {{- with $s3.tlsSecret }}
        - {name: tls, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
        {{- end }}
      containers:
        - name: gateway
          image: {{ quote .Values.image }}
          args:
            - s3
            - serve
            - {{ quote $s3.volume }}
            - --listen=:9000
            - --metrics=:9400
            - --kit=/etc/qsfs-s3/volume/kit
            - --state-dir=/var/lib/qsfs/s3
            - --cache-limit={{ $s3.cache }}
            - --durability=remote
            {{- if $s3.tlsSecret }}
            - --tls-cert=/etc/qsfs-s3/tls/tls.crt
            - --tls-key=/etc/qsfs-s3/tls/tls.key
            {{- end }}
            {{- range $s3.domains }}
            - --domain={{ . }}
            {{- end }}
            {{- range $s3.options }}
            - {{ quote . }}
            {{- end }}
          ports: [{name: s3, containerPort: 9000}, {name: metrics, containerPort: 9400}]
          # There is no liveness probe: a gateway that waits for the cluster gains nothing from a restart.
          readinessProbe:
            httpGet: {path: /_ready, port: s3, scheme: {{ if $s3.tlsSecret }}HTTPS{{ else }}HTTP{{ end }}}
            periodSeconds: 3
            timeoutSeconds: 3
          # New connections arrive until all nodes have taken the pod out of the service.
          lifecycle: {preStop: {exec: {command: [sleep, "5"]}}}
          resources: {{ toJson $s3.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
            readOnlyRootFilesystem: true
            runAsNonRoot: true
            seccompProfile: {type: RuntimeDefault}
          volumeMounts:
            - {name: state, mountPath: /var/lib/qsfs}
            - {name: tmp, mountPath: /tmp}
            - {name: kit, mountPath: /etc/qsfs-s3/volume}
            {{- if $s3.tlsSecret }}
            - {name: tls, mountPath: /etc/qsfs-s3/tls}
            {{- end }}
{{- end }}
