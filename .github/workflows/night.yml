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
      image: python:3.11-bookworm
      options: --init --privileged
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the upgrades begin with earlier commits
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: apt-get update && apt-get install -y --no-install-recommends chromium iproute2 nodejs npm tcl
      - uses: mamba-org/setup-micromamba@v3
      - run: TWISTED_KV_SEED="$GITHUB_RUN_NUMBER" .ci/run all
