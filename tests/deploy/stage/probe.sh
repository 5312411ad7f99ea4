#!/usr/bin/env bash
# Fails unless the kernel allows what the deploy stage needs in the directory $1. Run it through isolate.sh.
set -euo pipefail
[ -n "$DEPLOY_CGROUPS" ]
cd "$(mktemp -d -p "$1")"
mkdir lower upper work root
mount -t overlay none -o lowerdir=lower,upperdir=upper,workdir=work root
mknod null c 1 3
echo >null
ip link add switch type bridge
ip link add cable type veth
