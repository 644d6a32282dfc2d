# Three nodes in three zones of one region, for a backend that runs in the same Kubernetes cluster.
regions:
  us:
    firstId: 101
    nodes: 3
    host: oncekey.oncekey.svc.cluster.local
    domain: oncekey-peers.oncekey.svc.cluster.local

service:
  type: ClusterIP

config:
  auth:
    # Replace this by the hash that `oncekey token backend` prints.
    backend_keys: ["0000000000000000000000000000000000000000000000000000000000000000"]

backup:
  regions: [us]
  bucket: s3://example-backups/oncekey
  envSecret: oncekey-bucket

monitoring:
  regions: [us]
