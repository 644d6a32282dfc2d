{{- $region := include "oncekey.region" . | fromYaml -}}
{{- if include "oncekey.hasWitness" . }}
{{- /* Each witness reads the log in its own region, so that the loss of another region does not stop it. */}}
{{- $logs := regexFindAll `(?m)^log .*$` .Values.tlog.policy -1 | join "\n" }}
{{- $logs = regexReplaceAll `https://[^/\s]+` $logs (print "https://" $region.host) }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: witness
  namespace: {{ .Release.Namespace }}
  labels: {{- include "oncekey.labels" (list . "witness") | nindent 4 }}
data:
  policy: |
    {{- $logs | nindent 4 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: witness
  namespace: {{ .Release.Namespace }}
  labels: {{- include "oncekey.labels" (list . "witness") | nindent 4 }}
spec:
  serviceName: oncekey-peers
  replicas: 1
  # The volume has the witness's key, which every client knows.
  persistentVolumeClaimRetentionPolicy: { whenDeleted: Retain, whenScaled: Retain }
  selector:
    matchLabels: {{- include "oncekey.selector" (list . "witness") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "oncekey.selector" (list . "witness") | nindent 8 }}
        oncekey/peer: "true"
      annotations:
        checksum/config: {{ sha256sum $logs }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "oncekey.pod" . | nindent 6 }}
      # A witness has no work to finish: it cosigns only what it has on disk.
      terminationGracePeriodSeconds: 1
      containers:
        - name: witness
          {{- include "oncekey.container" . | nindent 10 }}
          args:
            - witness
            - --name=witness.{{ $region.host }}
            - --tlog-policy=/etc/oncekey/policy
            - --dir=/var/lib/oncekey
            - --listen=0.0.0.0:7380
          {{- with .Values.witness.operatorKey }}
          env:
            - { name: ONCEKEY_OPERATOR_KEY, value: {{ quote . }} }
          {{- end }}
          ports:
            - { name: witness, containerPort: 7380 }
          readinessProbe:
            tcpSocket: { port: witness }
          resources: {{- toYaml .Values.witness.resources | nindent 12 }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/oncekey }
            - { name: config, mountPath: /etc/oncekey, readOnly: true }
      volumes:
        - name: config
          configMap: { name: witness }
  volumeClaimTemplates:
    - {{- include "oncekey.claim" (list . .Values.witness.size) | nindent 6 }}
{{- end }}
