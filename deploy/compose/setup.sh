#!/usr/bin/env bash
# Creates certificates for the compose cluster, a key that signs tokens, and a backend key. For
# development only; see docs/operate/tls.md and docs/operate/tokens.md for production.
set -euo pipefail
cd "$(dirname "$0")"
image=${ONCEKEY_IMAGE:-oncekey}
rm -rf secrets
# The user of the image creates the files, so that the nodes can read their keys. You own the
# folders, so that the next run can remove the files without root.
mkdir -m 0777 secrets secrets/issuer
oncekey() {
  docker run --rm --network none --read-only --cap-drop ALL --volume "$PWD/secrets:/secrets" "$image" "$@"
}
oncekey certs ca --dir /secrets
for id in 1 2 3; do
  oncekey certs node --dir /secrets --cluster compose --id "$id" --name "node-$id" --name localhost --name 127.0.0.1
done
oncekey certs operator --dir /secrets --cluster compose
oncekey token key --dir /secrets/issuer
umask 077
# The key comes on standard output, and its hash on standard error. Compose reads .env by itself.
hash=$({ oncekey token backend > secrets/backend.key; } 2>&1 | grep -oE '[0-9a-f]{64}')
echo "ONCEKEY_AUTH_BACKEND_KEYS=$hash" > .env
