#!/usr/bin/env bash
# Builds the unchanged Containerfile from the files that download.sh has put in $1. Run it through isolate.sh.
# Debian 12 with Python in /usr/local replaces the base image, so that no image registry is needed.
set -euo pipefail
buildah=(buildah --root "$1/images" --runroot /run/images --storage-driver overlay)
containerfile=docs/deploy/container/Containerfile
cd "$1/clone"

base=$("${buildah[@]}" from scratch)
root=$("${buildah[@]}" mount "$base")
cp -a "$1/debian/." "$root"
"${buildah[@]}" config --env PATH=/usr/local/bin:/usr/sbin:/usr/bin "$base"
"${buildah[@]}" commit --quiet --rm "$base" "$(awk '/^FROM/ { print $2; exit }' $containerfile)"
# Only Docker's format has health checks.
"${buildah[@]}" bud --isolation chroot --pull-never --format docker --ignorefile $containerfile.dockerignore \
    --file $containerfile --tag twisted-kv .
