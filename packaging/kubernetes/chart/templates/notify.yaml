{{- $notify := .Values.notify | default dict }}
{{- $url := $notify.url | default "off" | toString }}
{{- if and $notify.url $notify.existingSecret }}
{{- fail "give only one of notify.url and notify.existingSecret" }}
{{- else if not (regexMatch "^(?i)(off$|https?://.)" $url) }}
{{- fail "notify.url should look like https://HOST/PATH" }}
{{- else if and .Values.metad.replicas (not $notify.existingSecret) }}
# The URL of the webhook, or "off". Without that word, a node would keep the URL that it had.
apiVersion: v1
kind: Secret
metadata: {name: qsfs-notify, namespace: {{ .Release.Namespace }}}
data: {url: {{ b64enc $url | quote }}}
{{- end }}
