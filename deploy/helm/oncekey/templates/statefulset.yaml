{{- $region := include "oncekey.region" . | fromYaml -}}
{{- $selector := include "oncekey.selector" (list . "node") -}}
{{- $template := include "oncekey.node" . -}}
{{- $checksum := fromYaml $template | toJson | sha256sum -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: node
  namespace: {{ .Release.Namespace }}
  labels: {{- include "oncekey.labels" (list . "node") | nindent 4 }}
  annotations:
    checksum/template: {{ $checksum | quote }}
spec:
  serviceName: oncekey-peers
  replicas: {{ $region.nodes }}
  # The number in a pod's name is its node.id.
  ordinals: { start: {{ $region.firstId }} }
  # A node is ready only when there is a quorum, so all must start at once.
  podManagementPolicy: Parallel
  # An update restarts one node at a time, and waits until it has been ready for minReadySeconds.
  updateStrategy: { type: {{ include "oncekey.updateStrategy" (list . $checksum) }} }
  minReadySeconds: 10
  persistentVolumeClaimRetentionPolicy: { whenDeleted: Retain, whenScaled: Retain }
  selector:
    matchLabels: {{- $selector | nindent 6 }}
  template: {{- $template | nindent 4 }}
  volumeClaimTemplates:
    - {{- include "oncekey.claim" (list . .Values.storage.size) | nindent 6 }}
