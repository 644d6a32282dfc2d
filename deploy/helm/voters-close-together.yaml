# The layout "voters close together" of docs/operate/regions.md: three regions of the US vote, and
# Europe and Asia have learners. Here the regions share a network that routes the addresses of pods.
regions:
  us-east:
    firstId: 101
    nodes: 1
    host: us-east.keys.example.org
    domain: us-east.oncekey.internal
    networks: [10.1.0.0/16]
  us-central:
    firstId: 201
    nodes: 1
    host: us-central.keys.example.org
    domain: us-central.oncekey.internal
    networks: [10.2.0.0/16]
  us-west:
    firstId: 301
    nodes: 1
    host: us-west.keys.example.org
    domain: us-west.oncekey.internal
    networks: [10.3.0.0/16]
  eu:
    firstId: 401
    nodes: 1
    host: eu.keys.example.org
    domain: eu.oncekey.internal
    networks: [10.4.0.0/16]
  asia:
    firstId: 501
    nodes: 1
    host: asia.keys.example.org
    domain: asia.oncekey.internal
    networks: [10.5.0.0/16]

votingRegions: [us-east, us-central, us-west]

peers:
  via: PodIP

config:
  auth:
    issuer: https://accounts.example.org

# docs/operate/kubernetes.md has the steps that turn on the transparency log.
# tlog:
#   name: keys.example.org
# witness:
#   regions: [us-east, eu, asia]

backup:
  regions: [us-east, eu]
  bucket: s3://example-backups/oncekey
  envSecret: oncekey-bucket

monitoring:
  regions: [us-west, eu]
