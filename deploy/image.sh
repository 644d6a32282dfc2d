#!/usr/bin/env bash
# Builds the image of a node: deploy/image.sh [TAG]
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
cp deploy/Dockerfile "$context"
docker build --network none ${BASE:+--build-arg "BASE=$BASE"} --tag "$tag" "$context"
