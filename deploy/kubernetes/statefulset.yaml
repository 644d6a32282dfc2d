# The nodes, from node-1 on. The number in a pod's name is its `node.id`, and its certificate contains the
# pod's name.
#
# To add nodes, raise `replicas`; the cluster then splits its shards to use them. Before you lower it, drain the
# nodes with the highest numbers (docs/operations.md).
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: node
  labels: { app.kubernetes.io/name: oncekey }
spec:
  serviceName: oncekey-peers
  replicas: 3
  ordinals: { start: 1 }
  # A node is ready only when there is a quorum, so all must start at once.
  podManagementPolicy: Parallel
  # An update restarts one node at a time, and waits until it has been ready for `minReadySeconds`.
  updateStrategy: { type: RollingUpdate }
  minReadySeconds: 10
  persistentVolumeClaimRetentionPolicy: { whenDeleted: Retain, whenScaled: Retain }
  selector:
    matchLabels: { app.kubernetes.io/name: oncekey }
  template:
    metadata:
      labels: { app.kubernetes.io/name: oncekey }
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # Longer than http.drain_timeout_ms.
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          # Each node needs its own machine: two on one machine would fail together.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app.kubernetes.io/name: oncekey }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app.kubernetes.io/name: oncekey }
      containers:
        - name: oncekey
          image: oncekey:0.1.0
          args: [serve, --config, /etc/oncekey/node.toml]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            - name: ONCEKEY_NODE_ID
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']" }
            - name: ONCEKEY_ADVERTISE_PEER
              value: $(POD_NAME).oncekey-peers:7080
            # For `kubectl exec … -- oncekey cluster`.
            - name: ONCEKEY_ADMIN
              value: https://127.0.0.1:9080
            - name: ONCEKEY_CA
              value: /etc/oncekey/tls/ca.pem
          ports:
            - { name: public, containerPort: 8080 }
            - { name: peer, containerPort: 7080 }
            - { name: admin, containerPort: 9080 }
          # A node answers once it can read its state. If it has to fetch that from other nodes, this can take
          # hours. Waiting for a quorum or an operator does not count as a failure.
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
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            requests: { cpu: "1", memory: 3Gi }
            limits: { memory: 3Gi }
          volumeMounts:
            - { name: data, mountPath: /var/lib/oncekey }
            - { name: config, mountPath: /etc/oncekey/node.toml, subPath: node.toml, readOnly: true }
            - { name: tls, mountPath: /etc/oncekey/tls, readOnly: true }
            - { name: peer, mountPath: /etc/oncekey/peer, readOnly: true }
            - { name: tokens, mountPath: /etc/oncekey/tokens, readOnly: true }
      volumes:
        - name: config
          configMap: { name: oncekey-config }
        - name: tls
          secret: { secretName: oncekey-tls, defaultMode: 0440 }
        # The CSI driver creates the pod's key on its machine and renews the certificate. No other pod can
        # read the key.
        - name: peer
          csi:
            driver: csi.cert-manager.io
            readOnly: true
            volumeAttributes:
              csi.cert-manager.io/issuer-name: oncekey-peers
              # node-<id>.<cluster.name>.oncekey: change it when you change cluster.name.
              csi.cert-manager.io/dns-names: ${POD_NAME}.oncekey.oncekey
              csi.cert-manager.io/key-usages: digital signature,server auth,client auth
              csi.cert-manager.io/key-encoding: PKCS8
              csi.cert-manager.io/fs-group: "10001"
        - name: tokens
          secret: { secretName: oncekey-tokens, defaultMode: 0440 }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOncePod]
        resources:
          requests:
            # For a million devices: see docs/performance.md.
            storage: 20Gi
