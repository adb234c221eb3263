# Looks for new faults with the generated tests. A failure prints its seed, and tests/README.md has the command that repeats it.
name: Fresh seeds

on:
  schedule:
    - cron: '17 2 * * *'
  workflow_dispatch:

permissions:
  contents: read

jobs:
  seeds:
    strategy:
      fail-fast: false
      matrix:
        include:
          - { test: beside_haproxy, count: 1000 }
          - { test: status, count: 100 }
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      # Root installs the peers.
      - name: Run fresh seeds
        run: sudo env "PATH=$PATH" "HOME=$HOME" CHINTHE_REQUIRE_PEERS=1 tests/run --fresh ${{ matrix.test }} ${{ matrix.count }}
