name: Test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  make:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        # "make test" installs system packages and creates network namespaces.
        command: [make check, make docs, make test-unit, sudo make test]
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # some tests run earlier releases
          persist-credentials: false
      - run: ${{ matrix.command }}
