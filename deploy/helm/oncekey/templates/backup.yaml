{{- $region := include "oncekey.region" . | fromYaml -}}
{{- $backup := .Values.backup -}}
{{- if has .Values.region $backup.regions }}
{{- $nodes := list }}
{{- range include "oncekey.pods" $region | splitList " " }}
{{- $nodes = append $nodes (printf "https://%s.oncekey-peers:9080" .) }}
{{- end }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: backup
  namespace: {{ .Release.Namespace }}
  labels: {{- include "oncekey.labels" (list . "backup") | nindent 4 }}
spec:
  schedule: {{ $backup.schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        metadata:
          labels: {{- include "oncekey.selector" (list . "backup") | nindent 12 }}
          {{- with .Values.podAnnotations }}
          annotations: {{- toYaml . | nindent 12 }}
          {{- end }}
        spec:
          {{- include "oncekey.pod" . | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: backup
              {{- include "oncekey.container" . | nindent 14 }}
              args:
                - backup
                - --admin={{ join "," $nodes }}
                - --ca=/etc/oncekey/ca.pem
                - --certificate=/run/oncekey/certificate/tls.crt,/run/oncekey/certificate/tls.key
                - --key=/run/oncekey/operator/operator.jwk
                {{- if $backup.bucket }}
                - --to={{ trimSuffix "/" $backup.bucket }}/{{ .Values.region }}
                {{- else }}
                - --to=/var/backups/oncekey
                {{- end }}
                - --keep={{ $backup.keep }}
              {{- with $backup.envSecret }}
              envFrom:
                - secretRef: { name: {{ . }} }
              {{- end }}
              resources: {{- toYaml $backup.resources | nindent 16 }}
              volumeMounts:
                - { name: config, mountPath: /etc/oncekey, readOnly: true }
                - { name: certificate, mountPath: /run/oncekey/certificate, readOnly: true }
                - { name: operator, mountPath: /run/oncekey/operator, readOnly: true }
                {{- if $backup.existingClaim }}
                - { name: backups, mountPath: /var/backups/oncekey }
                {{- end }}
          volumes:
            - name: config
              configMap: { name: oncekey }
            # Each run gets a new operator's certificate, so nobody has to renew one.
            - name: certificate
              csi:
                driver: csi.cert-manager.io
                readOnly: true
                volumeAttributes:
                  {{- include "oncekey.certificate" . | nindent 18 }}
                  csi.cert-manager.io/common-name: backup
                  csi.cert-manager.io/dns-names: operator.{{ .Values.config.cluster.name }}.oncekey
                  csi.cert-manager.io/key-usages: digital signature,client auth
            - name: operator
              secret: { secretName: {{ $backup.operatorSecret }}, defaultMode: 0440 }
            {{- with $backup.existingClaim }}
            - name: backups
              persistentVolumeClaim: { claimName: {{ . }} }
            {{- end }}
{{- end }}
