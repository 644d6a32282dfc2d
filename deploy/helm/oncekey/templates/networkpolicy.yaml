{{- if .Values.networkPolicy.enabled }}
# This policy covers all pods of the release, and limits only what comes in. It does not restrict
# `kubectl exec` and `kubectl port-forward`, which operators use.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: oncekey
  namespace: {{ .Release.Namespace }}
  labels: {{- include "oncekey.labels" (list . "node") | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: oncekey
      app.kubernetes.io/instance: {{ .Release.Name | quote }}
  policyTypes: [Ingress]
  ingress:
    # Clients connect from anywhere.
    - ports: [{ port: public }]
    # The nodes of all regions connect to each other and to the witness.
    - ports: [{ port: peer }, { port: witness }]
      from:
        - podSelector:
            matchLabels: {{- include "oncekey.selector" (list . "node") | nindent 14 }}
        {{- range .Values.regions }}
        {{- range .networks }}
        - ipBlock: { cidr: {{ . | quote }} }
        {{- end }}
        {{- end }}
    # The backup job and Prometheus connect to the admin listener, the latter also from other
    # regions.
    - ports: [{ port: admin }]
      from:
        - podSelector:
            matchLabels: {{- include "oncekey.selector" (list . "backup") | nindent 14 }}
        - namespaceSelector:
            matchLabels: { kubernetes.io/metadata.name: {{ .Values.monitoring.namespace }} }
        {{- range .Values.monitoring.regions }}
        {{- range (get $.Values.regions .).networks }}
        - ipBlock: { cidr: {{ . | quote }} }
        {{- end }}
        {{- end }}
{{- end }}
