{{/* The template of the nodes' pods. */}}
{{- define "oncekey.node" -}}
{{- $region := include "oncekey.region" . | fromYaml -}}
{{- $selector := include "oncekey.selector" (list . "node") -}}
metadata:
  labels:
    {{- $selector | nindent 4 }}
    oncekey/peer: "true"
  annotations:
    checksum/config: {{ include "oncekey.configChecksum" . }}
    {{- with .Values.podAnnotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- include "oncekey.pod" . | nindent 2 }}
  # After SIGTERM, the node goes on serving while load balancers remove it, so it needs no hook
  # that delays the signal.
  terminationGracePeriodSeconds: {{ div (dig "http" "drain_timeout_ms" 10000 .Values.config) 1000 | add 50 }}
  affinity:
    podAntiAffinity:
      # Each node needs its own machine, because two on one machine would fail together.
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {{- $selector | nindent 14 }}
  # This also keeps nodes off machines that have no zone. The machines of a lost zone are
  # tainted, and do not count.
  topologySpreadConstraints:
    - topologyKey: topology.kubernetes.io/zone
      maxSkew: 1
      whenUnsatisfiable: DoNotSchedule
      nodeTaintsPolicy: Honor
      labelSelector:
        matchLabels: {{- $selector | nindent 10 }}
  containers:
    - name: oncekey
      {{- include "oncekey.container" . | nindent 6 }}
      args: [serve, --config, /etc/oncekey/node.toml]
      env:
        - name: ONCEKEY_NODE_ID
          valueFrom:
            fieldRef: { fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']" }
        # Kubernetes copies this label from the machine when it schedules the pod. Before
        # version 1.35 it does not, and the variable is empty.
        - name: ONCEKEY_NODE_ZONE
          valueFrom:
            fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" }
        - name: ONCEKEY_ADVERTISE_PEER
          value: node-$(ONCEKEY_NODE_ID).{{ $region.domain }}:7080
        # These two are for `kubectl exec POD -- oncekey cluster`.
        - name: ONCEKEY_ADMIN
          value: https://127.0.0.1:9080
        - name: ONCEKEY_CA
          value: /etc/oncekey/ca.pem
      ports:
        - { name: public, containerPort: 8080 }
        - { name: peer, containerPort: 7080 }
        - { name: admin, containerPort: 9080 }
      # A node answers once it can read its state. If it has to fetch that from other nodes,
      # this can take hours. Waiting for a quorum or an operator does not count as a failure.
      startupProbe:
        httpGet: { path: /livez, port: admin, scheme: HTTPS }
        periodSeconds: 2
        timeoutSeconds: 10
        failureThreshold: 43200
      livenessProbe:
        httpGet: { path: /livez, port: admin, scheme: HTTPS }
        periodSeconds: 10
        timeoutSeconds: 10
        failureThreshold: 6
      readinessProbe:
        httpGet: { path: /readyz, port: admin, scheme: HTTPS }
        periodSeconds: 2
        timeoutSeconds: 5
        failureThreshold: 3
      resources: {{- toYaml .Values.resources | nindent 8 }}
      volumeMounts:
        - { name: data, mountPath: /var/lib/oncekey }
        - { name: config, mountPath: /etc/oncekey, readOnly: true }
        - { name: public, mountPath: /run/oncekey/public, readOnly: true }
        - { name: node, mountPath: /run/oncekey/node, readOnly: true }
        {{- if .Values.tlog.name }}
        - { name: tlog, mountPath: /run/oncekey/tlog, readOnly: true }
        {{- end }}
  volumes:
    - name: config
      configMap: { name: oncekey }
    - name: public
      secret: { secretName: {{ .Values.tls.publicSecret }}, defaultMode: 0440 }
    # The CSI driver creates the key of a pod on its machine, and renews the certificate. No
    # other pod can read the key.
    - name: node
      csi:
        driver: csi.cert-manager.io
        readOnly: true
        volumeAttributes:
          {{- include "oncekey.certificate" . | nindent 10 }}
          csi.cert-manager.io/dns-names: ${POD_NAME}.{{ .Values.config.cluster.name }}.oncekey,${POD_NAME}.{{ $region.domain }},${POD_NAME}.oncekey-peers,localhost
          csi.cert-manager.io/ip-sans: 127.0.0.1
          csi.cert-manager.io/key-usages: digital signature,server auth,client auth
    {{- if .Values.tlog.name }}
    - name: tlog
      secret: { secretName: {{ .Values.tlog.keySecret }}, defaultMode: 0440 }
    {{- end }}
{{- end }}

{{/*
The update strategy of the nodes. Takes (list $ CHECKSUM), with the checksum of their new template.

Kubernetes restarts them from the highest number down. It waits for a pod with a higher number that is down, but not
for one with a lower number, and no disruption budget applies. So we refuse an update that would stop a ready pod while
a lower one is down. If that pod needs the update to recover, the operator marks it, and no pod restarts by itself.
*/}}
{{- define "oncekey.updateStrategy" -}}
{{- $root := first . }}
{{- $region := include "oncekey.region" $root | fromYaml }}
{{- $strategy := "RollingUpdate" }}
{{- with lookup "apps/v1" "StatefulSet" $root.Release.Namespace "node" }}
  {{- $isChanged := ne (dig "metadata" "annotations" "checksum/template" "" .) (last $) }}
  {{- if or $isChanged (eq .spec.updateStrategy.type "OnDelete") }}
    {{- $down := "" }}
    {{- range $name := include "oncekey.pods" $region | splitList " " }}
      {{- $pod := lookup "v1" "Pod" $root.Release.Namespace $name }}
      {{- $isReady := false }}
      {{- range dig "status" "conditions" list $pod }}
        {{- $isReady = or $isReady (and (eq .type "Ready") (eq .status "True")) }}
      {{- end }}

      {{- if or (not $isReady) (dig "metadata" "deletionTimestamp" "" $pod) }}
        {{- $down = $down | default $name }}
        {{- if dig "metadata" "annotations" "oncekey/update-by-hand" "" $pod }}
          {{- $strategy = "OnDelete" }}
        {{- end }}
      {{- else if and $down (eq $strategy "RollingUpdate") }}
        {{- fail (printf "%s is not ready, and this upgrade would also stop %s, which may cost the quorum. Upgrade when all pods are ready; if %s needs this upgrade, see docs/operate/kubernetes.md#upgrade-while-a-node-is-down" $down $name $down) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- $strategy }}
{{- end }}
