#!/usr/bin/env bash
# Downloads everything that the deploy stage needs into the directory $1, using the Debian mirror $2:
#
#   clone        a copy of the work tree
#   python       the Python version of the Containerfile's base image
#   debian       a minimal Debian 12 with systemd, SSH and that Python, whose pip installs from local wheels
#   kubernetes   kube-apiserver and kubectl
#
# If run again, it refreshes only the clone and the wheels.
set -euo pipefail
files=$1
containerfile=docs/deploy/container/Containerfile

rm -rf "$files/clone" && mkdir "$files/clone"
git ls-files -z --cached --others --exclude-standard | tar -c --null --ignore-failed-read -T - | tar -x -C "$files/clone"

[ -d "$files/debian" ] || unshare --mount --pid --fork --kill-child \
    debootstrap --variant=minbase --include=systemd,dbus,openssh-server bookworm "$files/debian" "$2" | tail -n 5
version=$(sed -n 's/^FROM .*python:\([0-9.]*\).* AS build$/\1/p' $containerfile)
[ -d "$files/python" ] || micromamba create -q -y -p "$files/python" -c conda-forge "python=$version" pip
[ -d "$files/kubernetes" ] || micromamba create -q -y -p "$files/kubernetes" -c conda-forge kubernetes-{server,client}

extras=$(grep -o '\[tls[^]]*]' $containerfile)
"$files/python/bin/python3" -m pip download -qq --dest "$files/debian/wheels" setuptools "$files/clone$extras"
cp -a "$files"/python/{bin,lib} "$files/debian/usr/local"
printf '[global]\nno-index = true\nfind-links = /wheels\n' >"$files/debian/etc/pip.conf"
