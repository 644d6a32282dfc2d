{{- if has .Values.region .Values.monitoring.regions }}
{{- $labels := merge (include "oncekey.labels" (list . "monitoring") | fromYaml) .Values.monitoring.labels }}
# The targets are the nodes of all regions, because alerts compare them. They are listed and not
# discovered, so that a node whose pod is gone counts as down.
apiVersion: monitoring.coreos.com/v1alpha1
kind: ScrapeConfig
metadata:
  name: oncekey
  namespace: {{ .Release.Namespace }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  scrapeInterval: 15s
  scheme: HTTPS
  tlsConfig:
    ca:
      configMap: { name: oncekey, key: ca.pem }
  staticConfigs:
    - targets:
        {{- range include "oncekey.hosts" . | splitList " " }}
        - {{ . }}:9080
        {{- end }}
  relabelings:
    # The alerts and the dashboard expect one job for each cluster, whose name begins with
    # "oncekey".
    - targetLabel: job
      replacement: oncekey/{{ .Values.config.cluster.name }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: oncekey
  namespace: {{ .Release.Namespace }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  {{- .Files.Get "files/alerts.yml" | trim | nindent 2 }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: oncekey-dashboard
  namespace: {{ .Release.Namespace }}
  labels:
    {{- toYaml $labels | nindent 4 }}
    grafana_dashboard: "1"
data:
  oncekey.json: {{ .Files.Get "files/dashboard.json" | fromJson | toJson | quote }}
{{- end }}
