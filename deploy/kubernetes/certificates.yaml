# The CA for connections between nodes. cert-manager creates its key, and issues a certificate to each pod
# for the name of that pod (statefulset.yaml). Such a certificate admits a node to the cluster.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: oncekey-self-signed
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: oncekey-peer-ca
spec:
  isCA: true
  commonName: oncekey peers
  secretName: oncekey-peer-ca
  duration: 87600h
  # By default a renewal makes a new key, and pods with certificates of the two keys would refuse each other.
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Never }
  issuerRef: { name: oncekey-self-signed }
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: oncekey-peers
spec:
  ca: { secretName: oncekey-peer-ca }
