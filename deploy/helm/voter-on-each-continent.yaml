# The layout "a voter on each continent" of docs/operate/regions.md. Here the regions share no
# network: each pod has a load balancer, and `networks` has the addresses from which a region's pods
# reach the internet.
regions:
  us:
    firstId: 101
    nodes: 1
    host: us.keys.example.org
    domain: us.nodes.example.org
    networks: [192.0.2.0/28]
  eu:
    firstId: 201
    nodes: 1
    host: eu.keys.example.org
    domain: eu.nodes.example.org
    networks: [198.51.100.0/28]
  asia:
    firstId: 301
    nodes: 1
    host: asia.keys.example.org
    domain: asia.nodes.example.org
    networks: [203.0.113.0/28]

# The central region comes first.
votingRegions: [us, eu, asia]

peers:
  via: LoadBalancer

config:
  auth:
    issuer: https://accounts.example.org

# docs/operate/kubernetes.md has the steps that turn on the transparency log.
# tlog:
#   name: keys.example.org
# witness:
#   regions: [us, eu, asia]

backup:
  regions: [us, eu]
  bucket: s3://example-backups/oncekey
  envSecret: oncekey-bucket

monitoring:
  regions: [us, eu]
