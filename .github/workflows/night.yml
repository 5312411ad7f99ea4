name: Each night
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read

jobs:
  all:
    runs-on: ubuntu-latest
    timeout-minutes: 360
    # Some stages need the packages of Debian 12, and the right to make network namespaces.
    container:
      image: python:3.15-bookworm
      options: --init --privileged
      volumes: [/tmp] # the container's own file system cannot hold the overlay mounts of the deploy stage
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the upgrades begin with earlier commits
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: apt-get update && apt-get install -y --no-install-recommends chromium iproute2 tcl
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      - run: apt-get install -y --no-install-recommends buildah debootstrap systemd-container
      - uses: mamba-org/setup-micromamba@v3
      - run: TWISTED_KV_SEED="$GITHUB_RUN_NUMBER" .ci/run all
