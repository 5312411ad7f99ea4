#!/usr/bin/env bash
# Runs the command $1... in private mount, network and PID namespaces, so that its mounts and processes end with it.
# DEPLOY_CGROUPS lists a new cgroup in each hierarchy that systemd uses to track processes.
set -euo pipefail
cgroups=()
trap 'for each in "${cgroups[@]}"; do find "$each" -depth -type d -delete; done' EXIT
# Delays the cleanup until the command has ended.
trap 'exit 130' INT TERM

add_cgroup() { # below the current one, in the hierarchy that is mounted at $1 and has the name $2
    local path
    path=$1$(sed -n "s/^[0-9]*:$2://p" /proc/self/cgroup)/twisted-kv-deploy-$$
    mkdir "$path"
    cgroups+=("$path")
}

for mounted in /sys/fs/cgroup{,/unified}; do
    if [ -e $mounted/cgroup.controllers ]; then add_cgroup $mounted ''; fi
done
if [ -e /sys/fs/cgroup/systemd/tasks ]; then add_cgroup /sys/fs/cgroup/systemd name=systemd; fi

# The shell remains as process 1, which reaps orphans.
DEPLOY_CGROUPS=${cgroups[*]} unshare --mount --net --pid --fork --mount-proc --kill-child \
    bash -c 'mount -t tmpfs none /run && ip link set lo up && "$@"; exit' bash "$@"
