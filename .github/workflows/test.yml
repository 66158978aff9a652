name: Test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  ci:
    name: ${{ matrix.job }}
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        job: [check, fresh, newest-python, distribution, unprivileged, simulations, components, network, lab, docker, hosts]
    # The tests expect Debian 12. They create namespaces and overlay file systems, which need real volumes below them.
    container:
      image: debian:12
      options: --privileged --init --cgroupns=host
      volumes: [/tmp, /run, /var/cache/overswarm, /var/lib/swarm-lab]
    steps:
      - run: |
          apt-get update
          apt-get install --yes --no-install-recommends ca-certificates git make python3
          git config --system safe.directory '*'
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # some tests run earlier releases
          persist-credentials: false
      - run: .ci/run ${{ matrix.job }}

  without-root:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: make docs test-unit
