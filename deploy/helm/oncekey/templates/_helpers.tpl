{{/*
Names do not contain the name of the release. A node's certificate must be for node-ID.CLUSTER.oncekey, and the CSI driver
of cert-manager knows only the name of the pod. So the StatefulSet is called `node`, and a namespace has one release.
*/}}

{{/* The labels that select the pods of a component. Takes (list $ COMPONENT). */}}
{{- define "oncekey.selector" -}}
app.kubernetes.io/name: oncekey
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The labels of an object. Takes (list $ COMPONENT). Pods have only the selector, so a new chart restarts none. */}}
{{- define "oncekey.labels" -}}
{{- $root := first . -}}
{{ include "oncekey.selector" . }}
app.kubernetes.io/version: {{ $root.Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ $root.Release.Service }}
helm.sh/chart: {{ $root.Chart.Name }}-{{ $root.Chart.Version }}
{{- end }}

{{/* The names of the pods of a region's nodes, separated by spaces. Takes an entry of `regions`. */}}
{{- define "oncekey.pods" -}}
{{- $pods := list }}
{{- range $index := until (int .nodes) }}
{{- $pods = append $pods (printf "node-%d" (add $.firstId $index)) }}
{{- end }}
{{- join " " $pods }}
{{- end }}

{{/* The host names of the nodes of all regions, separated by spaces. */}}
{{- define "oncekey.hosts" -}}
{{- $hosts := list }}
{{- range $region := .Values.regions }}
{{- range $pod := include "oncekey.pods" $region | splitList " " }}
{{- $hosts = append $hosts (printf "%s.%s" $pod $region.domain) }}
{{- end }}
{{- end }}
{{- join " " $hosts }}
{{- end }}

{{/* The annotations for ExternalDNS, which reads another prefix since version 0.22. Takes a dict of them. */}}
{{- define "oncekey.externalDns" -}}
{{- $annotations := dict }}
{{- range $key, $value := . }}
{{- $_ := set $annotations (print "external-dns.kubernetes.io/" $key) $value }}
{{- $_ := set $annotations (print "external-dns.alpha.kubernetes.io/" $key) $value }}
{{- end }}
{{- toYaml $annotations }}
{{- end }}

{{/* Not empty if this region runs a witness. */}}
{{- define "oncekey.hasWitness" -}}
{{- if and .Values.tlog.policy (has .Values.region .Values.witness.regions) }}true{{ end }}
{{- end }}

{{/* Not empty if the policy of the log is complete, so that nodes accept it. */}}
{{- define "oncekey.hasQuorum" -}}
{{- if regexMatch `(?m)^\s*quorum\s` .Values.tlog.policy }}true{{ end }}
{{- end }}

{{/* What all pods share. With oncekey.container, it meets the Pod Security level `restricted`. */}}
{{- define "oncekey.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
{{- with .Values.image.pullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
{{- end }}

{{/* What all containers share. */}}
{{- define "oncekey.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{/* The claim `data` of a StatefulSet. Takes (list $ SIZE). */}}
{{- define "oncekey.claim" -}}
metadata:
  name: data
spec:
  accessModes: [ReadWriteOncePod]
  {{- with (first .).Values.storage.className }}
  storageClassName: {{ . }}
  {{- end }}
  resources:
    requests: { storage: {{ last . }} }
{{- end }}

{{/* The attributes that the certificates of nodes and of the backup job share. */}}
{{- define "oncekey.certificate" -}}
{{- $issuer := .Values.tls.issuerRef -}}
csi.cert-manager.io/issuer-name: {{ $issuer.name | default "oncekey" }}
csi.cert-manager.io/issuer-kind: {{ $issuer.kind | default "Issuer" }}
csi.cert-manager.io/issuer-group: {{ $issuer.group | default "cert-manager.io" }}
csi.cert-manager.io/key-encoding: PKCS8
csi.cert-manager.io/fs-group: "10001"
{{- end }}
