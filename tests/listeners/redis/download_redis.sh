#!/usr/bin/env bash
# Unpacks Debian 12's Redis into the directory $1, without installing it: the programs in root/usr/bin, their libraries
# in root/usr/lib, and the source with its tests in source. It changes nothing else, and needs no root. Further arguments
# name more packages.
set -euo pipefail
sources=/etc/apt/sources.list.d/debian.sources
grep -q bookworm $sources
mkdir -p "$1"/{lists/partial,root/usr/lib,source}
cd "$1"
sed 's/^Types: deb$/Types: deb deb-src/' $sources >debian.sources
apt=(apt-get -qq -o Dir::Etc::SourceList=/dev/null -o "Dir::Etc::SourceParts=$PWD" -o "Dir::State::Lists=$PWD/lists")
apt+=(-o "Dir::Cache=$PWD")
"${apt[@]}" update
"${apt[@]}" download redis-server redis-tools libjemalloc2 liblzf1 libatomic1 "${@:2}"
"${apt[@]}" source --download-only redis
for package in *.deb; do dpkg -x "$package" root; done
cp -a root/usr/lib/*-linux-*/. root/usr/lib
tar -xf redis_*.orig.tar.* -C source --strip-components 1
