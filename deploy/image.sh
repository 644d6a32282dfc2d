#!/usr/bin/env bash
# Builds the image of a node from an optimised or an existing program: deploy/image.sh [TAG]
#
#   BASE=…      the base image; the default is in the Dockerfile
#   ONCEKEY=…   an existing build of `oncekey`; without it, deploy/build.sh makes one
#   NOTICES=…   a file with the licenses of the dependencies, for an image that others get
set -euo pipefail
cd "$(dirname "$0")/.."
tag=${1:-oncekey}

context=$(mktemp -d)
trap 'rm -rf "$context"' EXIT
if [ -n "${ONCEKEY:-}" ]; then cp "$ONCEKEY" "$context/oncekey"; else deploy/build.sh "$context/oncekey"; fi
mkdir "$context/data" "$context/licenses"
cp LICENSE-* ${NOTICES:+"$NOTICES"} "$context/licenses"
# The context takes the place of the stage that compiles. --build-context would need Docker 23.
sed -e '/ AS source$/,/^$/d' -e 's|--from=source \(.*\)/out/|\1|' Dockerfile > "$context/Dockerfile"
docker build --network none --target node ${BASE:+--build-arg "BASE=$BASE"} --tag "$tag" "$context"
