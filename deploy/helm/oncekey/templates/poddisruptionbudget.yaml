# Only one node of this region is evicted at a time. The budget knows nothing of other Kubernetes
# clusters, so give the regions different maintenance windows.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: oncekey
  namespace: {{ .Release.Namespace }}
  labels: {{- include "oncekey.labels" (list . "node") | nindent 4 }}
spec:
  maxUnavailable: 1
  # A pod that does not become ready must not block the maintenance of its machine.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "oncekey.selector" (list . "node") | nindent 6 }}
