{{- $_ := include "oncekey.region" . -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: oncekey
  namespace: {{ .Release.Namespace }}
  labels: {{- include "oncekey.labels" (list . "node") | nindent 4 }}
data:
  node.toml: |
    {{- include "oncekey.nodeToml" . | trim | nindent 4 }}
  ca.pem: |
    {{- .Values.tls.ca | trim | nindent 4 }}
  {{- with .Values.tlog.policy }}
  policy: |
    {{- . | trim | nindent 4 }}
  {{- end }}
  {{- with .Values.files }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
