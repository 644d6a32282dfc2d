{{- $region := include "oncekey.region" . | fromYaml -}}
# This Service is for clients.
apiVersion: v1
kind: Service
metadata:
  name: oncekey
  namespace: {{ .Release.Namespace }}
  labels: {{- include "oncekey.labels" (list . "node") | nindent 4 }}
  {{- $name := include "oncekey.externalDns" (dict "hostname" $region.host) | fromYaml }}
  annotations: {{- mergeOverwrite $name .Values.service.annotations | toYaml | nindent 4 }}
spec:
  type: {{ .Values.service.type }}
  {{- if ne .Values.service.type "ClusterIP" }}
  # Nodes limit the rate of each client address, so they must see it.
  externalTrafficPolicy: Local
  {{- end }}
  publishNotReadyAddresses: {{ .Values.service.publishNotReadyAddresses }}
  selector: {{- include "oncekey.selector" (list . "node") | nindent 4 }}
  ports:
    - { name: public, port: 443, targetPort: public }
---
# This Service gives the nodes and the witness their names. Nodes need each other before they can
# become ready.
apiVersion: v1
kind: Service
metadata:
  name: oncekey-peers
  namespace: {{ .Release.Namespace }}
  labels: {{- include "oncekey.labels" (list . "node") | nindent 4 }}
  {{- if eq .Values.peers.via "PodIP" }}
  # A pod that restarts gets another address, so its name must not be cached for long.
  annotations:
    {{- include "oncekey.externalDns" (dict "hostname" $region.domain "ttl" "10") | nindent 4 }}
  {{- end }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { oncekey/peer: "true" }
  ports:
    - { name: peer, port: 7080 }
    - { name: admin, port: 9080 }

{{- if eq .Values.peers.via "LoadBalancer" }}
{{- $pods := include "oncekey.pods" $region | splitList " " }}
{{- if include "oncekey.hasWitness" . }}
{{- $pods = append $pods "witness-0" }}
{{- end }}
{{- range $pod := $pods }}
{{- $component := splitList "-" $pod | first }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $pod }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "oncekey.labels" (list $ $component) | nindent 4 }}
  {{- $name := include "oncekey.externalDns" (dict "hostname" (printf "%s.%s" $pod $region.domain)) | fromYaml }}
  annotations: {{- merge $name $.Values.peers.annotations | toYaml | nindent 4 }}
spec:
  type: LoadBalancer
  # The network policy must see the addresses of the other regions.
  externalTrafficPolicy: Local
  loadBalancerSourceRanges:
    {{- range $.Values.regions }}
    {{- range .networks }}
    - {{ . | quote }}
    {{- end }}
    {{- end }}
  publishNotReadyAddresses: true
  selector: { statefulset.kubernetes.io/pod-name: {{ $pod }} }
  ports:
    {{- if eq $component "node" }}
    - { name: peer, port: 7080, targetPort: peer }
    - { name: admin, port: 9080, targetPort: admin }
    {{- else }}
    - { name: witness, port: 7380, targetPort: witness }
    {{- end }}
{{- end }}
{{- end }}
