{{/* The settings that the chart sets, and `config` must not. */}}
{{- define "oncekey.ownConfig" -}}
{{- $region := get .Values.regions .Values.region -}}
node:
  data_dir: /var/lib/oncekey
  region: {{ .Values.region | quote }}
listen:
  public: 0.0.0.0:8080
  peer: 0.0.0.0:7080
  admin: 0.0.0.0:9080
advertise:
  public: https://{{ $region.host }}:443
cluster:
  # Pods join by themselves, even after losing their volume.
  admission: certificate
  join:
    {{- range include "oncekey.hosts" . | splitList " " }}
    - {{ . }}:7080
    {{- end }}
tls:
  certificate: /run/oncekey/node/tls.crt
  key: /run/oncekey/node/tls.key
  ca: /etc/oncekey/ca.pem
  public_certificate: /run/oncekey/public/tls.crt
  public_key: /run/oncekey/public/tls.key
{{- with .Values.tlog.name }}
tlog:
  name: {{ . | quote }}
  key_file: /run/oncekey/tlog/tlog.key
  {{- if include "oncekey.hasQuorum" $ }}
  policy_file: /etc/oncekey/policy
  {{- end }}
{{- end }}
{{- end }}

{{/* The file node.toml. Values are written as JSON, because toToml would turn whole numbers into floats. */}}
{{- define "oncekey.nodeToml" -}}
{{- range $section, $keys := mergeOverwrite (deepCopy .Values.config) (include "oncekey.ownConfig" . | fromYaml) }}
[{{ $section }}]
{{- range $key, $value := $keys }}
{{ $key }} = {{ toJson $value }}
{{- end }}
{{ end }}
{{- end }}

{{/*
A hash of what nodes read only when they start. It leaves out cluster.join, which only a new node needs, so that a node
more or less in one region does not restart those of all regions.
*/}}
{{- define "oncekey.configChecksum" -}}
{{- $config := regexReplaceAll "(?m)^join = .*$" (include "oncekey.nodeToml" .) "" }}
{{- $policy := include "oncekey.hasQuorum" . | empty | ternary "" .Values.tlog.policy }}
{{- print $config $policy | sha256sum }}
{{- end }}
