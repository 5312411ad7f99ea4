#!/usr/bin/env bash
# Unpacks Debian's sources of etcd's Go client and its dependencies into the directory $1, without installing them.
# The GOPATH is then $1/usr/share/gocode.
set -euo pipefail
mkdir -p "$1"/lists/partial
cd "$1"
touch status
apt=(apt-get -qq -o "Dir::State::Lists=$PWD/lists" -o "Dir::State::status=$PWD/status" -o "Dir::Cache=$PWD")
"${apt[@]}" update
"${apt[@]}" --simulate --no-install-recommends install golang-etcd-server-dev |
    awk '/^Inst golang-.*-dev / { print $2 }' | xargs "${apt[@]}" download
for package in *.deb; do dpkg -x "$package" .; done
