# A release runs the nodes of one region, and needs a namespace of its own. All releases of a
# cluster get the same values, except for `region`. Start from a layout in the folder above, and see
# docs/operate/kubernetes.md.

# The region of this release: a key of `regions`.
region: ""

# All regions of the cluster, by their `node.region`.
regions: {}
#  us-east:
#    # The region has the nodes firstId, firstId + 1 and so on, in the pods node-101, node-102 and
#    # so on. Ids go up to 999, and regions must not share any. firstId cannot change later.
#    firstId: 101
#    nodes: 3
#    # The host name at which clients reach this region, on port 443.
#    host: us-east.keys.example.org
#    # All regions reach a pod of this one as POD.DOMAIN. If the cluster has only one region, this
#    # is oncekey-peers.NAMESPACE.svc.cluster.local.
#    domain: us-east.oncekey.internal
#    # The source addresses of this region's pods, as other regions see them. One region alone
#    # needs none.
#    networks: [10.1.0.0/16]

# The regions that vote, in the order in which they should lead; the others get learners. The notes
# of the release print the command that applies this. If it is empty, all regions vote.
votingRegions: []

# The nodes' settings, by section; `oncekey config` explains them. A change restarts the nodes, one
# after the other. The chart itself sets addresses, ids and the paths of certificates.
config:
  cluster:
    name: oncekey
  auth:
    # Set at least one of these: the hashes that `oncekey token backend` prints, or the issuer of
    # your users' tokens.
    # backend_keys: [HASH]
    # issuer: https://accounts.example.org
    audience: oncekey
  storage:
    # Under attack, a node can take another 5.5 GiB. Both must fit into `resources.limits.memory`.
    cache_bytes: 536870912
  log:
    format: json

# Files without secrets that `config` refers to as /etc/oncekey/NAME, such as auth.jwks_file or
# tls.crl. A change reaches the pods without a restart.
files: {}

tls:
  # Required: the certificate of the nodes' CA, in PEM, or several while you replace it. It is the
  # same in all regions, and must certify only nodes and operators, because a certificate is enough
  # to join the cluster.
  ca: ""
  # A Secret of the type kubernetes.io/tls with this CA and its key. The chart makes an Issuer of
  # it.
  caSecret: oncekey-ca
  # An issuer of your own in place of `caSecret`, such as { name: vault, kind: ClusterIssuer }.
  issuerRef: {}
  # A Secret of the type kubernetes.io/tls with the certificate for the region's `host`. Nodes
  # reload it.
  publicSecret: oncekey-public

image:
  repository: oncekey
  # The default is the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

resources:
  requests: { cpu: 1, memory: 3Gi }
  limits: { memory: 7Gi }

# Kubernetes does not let these change after the installation.
storage:
  # Keep disks below 80 %. This is enough for 150,000 post-quantum devices; see
  # docs/operate/sizing.md.
  size: 20Gi
  # The class must have `volumeBindingMode: WaitForFirstConsumer`, or volumes decide the zones of
  # their pods.
  className: ""

# These apply to all pods.
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}

# The Service `oncekey`, for clients.
service:
  type: LoadBalancer
  annotations: {}
  # Turn this on to serve stale bundles when no node has a quorum, and so none is ready. Pods that
  # start or stop then get clients too, and each of those has to retry.
  publishNotReadyAddresses: false

peers:
  # How the regions reach each other's pods. Either way, ExternalDNS publishes the names POD.DOMAIN
  # if you run it.
  #   PodIP: directly, over a network that routes the addresses of pods.
  #   LoadBalancer: through a load balancer for each pod, which admits only the `networks` of the
  #     regions.
  via: PodIP
  # Annotations of these load balancers, for example to make them internal.
  annotations: {}

networkPolicy:
  enabled: true

backup:
  # The regions that take backups. Name two, so that backups continue when one is lost.
  regions: []
  # The alert OncekeyBackupOverdue expects a backup every hour.
  schedule: "17 * * * *"
  keep: 48
  # A Secret with the operator's key, as operator.jwk.
  operatorSecret: oncekey-operator
  # Where backups go: either s3://BUCKET/PATH, below which each region gets a folder, or a
  # PersistentVolumeClaim of yours.
  bucket: ""
  existingClaim: ""
  # The credentials for the bucket: a Secret with AWS_ACCESS_KEY_ID and the other variables of
  # docs/operate/backup.md.
  envSecret: ""
  resources:
    requests: { cpu: 100m, memory: 64Mi }
    limits: { memory: 256Mi }

# The transparency log. docs/operate/kubernetes.md has the steps that turn it on.
tlog:
  # The name of the log, such as keys.example.org. Without it, there is none.
  name: ""
  # A Secret with the file tlog.key, the same in all regions.
  keySecret: oncekey-tlog
  # The policy file. Witnesses start once it names the log, and the nodes publish once it has a
  # quorum.
  policy: ""

witness:
  # The regions that run a witness of the log. These witnesses expose a compromised cluster, but not
  # you: clients also need witnesses that you do not control.
  regions: []
  # The operator's public key, as `oncekey backup key` prints it. With it, witnesses follow a
  # restored cluster to its new log.
  operatorKey: ""
  size: 5Gi
  resources:
    requests: { cpu: 100m, memory: 256Mi }
    limits: { memory: 1Gi }

monitoring:
  # The regions in which the Prometheus Operator gets the scrape configuration and the alerts, and
  # Grafana's sidecar the dashboard. Each of them scrapes the nodes of all regions. Name two, so
  # that one can report the loss of the other.
  regions: []
  # The namespace of Prometheus, which the network policy admits.
  namespace: monitoring
  # The labels by which your Prometheus selects a ScrapeConfig and a PrometheusRule.
  labels: {}
