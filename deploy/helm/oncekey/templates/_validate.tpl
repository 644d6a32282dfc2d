{{/* Refuses the mistakes that values.schema.json cannot express, and returns the entry of this release in `regions`. */}}
{{- define "oncekey.region" -}}
{{- include "oncekey.validateRegions" . }}
{{- include "oncekey.validateConfig" . }}
{{- include "oncekey.validateKubernetes" . }}
{{- get .Values.regions .Values.region | toYaml }}
{{- end }}

{{- define "oncekey.validateRegions" -}}
{{- $regions := .Values.regions }}
{{- $references := dict
  "region" (list .Values.region)
  "votingRegions" .Values.votingRegions
  "backup.regions" .Values.backup.regions
  "witness.regions" .Values.witness.regions
  "monitoring.regions" .Values.monitoring.regions }}
{{- range $key, $names := $references }}
  {{- range $name := $names }}
    {{- if not (hasKey $regions $name) }}
      {{- fail (printf "%s names %q, but `regions` has only: %s" $key $name (keys $regions | sortAlpha | join ", ")) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- $needsNetworks := or (gt (len $regions) 1) (eq .Values.peers.via "LoadBalancer") }}
{{- $owners := dict }}
{{- range $name, $region := $regions }}
  {{- if gt (add $region.firstId $region.nodes) 1000 }}
    {{- fail (printf "the region %s has node ids above 999: lower its firstId" $name) }}
  {{- end }}
  {{- if and $needsNetworks (not $region.networks) }}
    {{- fail (printf "regions.%s.networks is not set, so the connections of its nodes would be refused" $name) }}
  {{- end }}
  {{- range $pod := include "oncekey.pods" $region | splitList " " }}
    {{- if hasKey $owners $pod }}
      {{- fail (printf "the regions %s and %s both have %s: give them ids that are further apart" (get $owners $pod) $name $pod) }}
    {{- end }}
    {{- $_ := set $owners $pod $name }}
  {{- end }}
{{- end }}
{{- end }}

{{/* files/node.toml is the output of `oncekey config`, so the chart knows the same keys as the program. */}}
{{- define "oncekey.validateConfig" -}}
{{- $reference := .Files.Get "files/node.toml" }}
{{- $own := include "oncekey.ownConfig" . | fromYaml }}
{{- range $section, $keys := .Values.config }}
  {{- $documented := regexFind (printf `(?m)^\[%s\]\n(#.*\n|\n)*` $section) $reference }}
  {{- range $key, $_ := $keys }}
    {{- if not (contains (printf "\n# %s =" $key) $documented) }}
      {{- fail (printf "config.%s.%s is not a setting; `oncekey config` lists them" $section $key) }}
    {{- end }}
    {{- if hasKey (get $own $section | default dict) $key }}
      {{- fail (printf "config.%s.%s is set by the chart: remove it" $section $key) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{- define "oncekey.validateKubernetes" -}}
{{- /* An upgrade that forgets the policy would stop the log silently. */}}
{{- $installedPolicy := dig "data" "policy" "" (lookup "v1" "ConfigMap" .Release.Namespace "oncekey") }}
{{- if and $installedPolicy .Values.tlog.name (not .Values.tlog.policy) }}
  {{- fail "tlog.policy is empty, but the installed release has one: add --set-file tlog.policy=FILE" }}
{{- end }}

{{- /* An upgrade with the values of another region would replace all pods of this one. */}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace "node" }}
  {{- $installed := int .spec.ordinals.start }}
  {{- $wanted := int (get $.Values.regions $.Values.region).firstId }}
  {{- if ne $installed $wanted }}
    {{- fail (printf "the nodes in this namespace begin with %d, but those of %s with %d: check `region` and the context of kubectl" $installed $.Values.region $wanted) }}
  {{- end }}
{{- end }}
{{- end }}
