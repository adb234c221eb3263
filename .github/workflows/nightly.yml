# The long tests, fuzzing and coverage. A generated test that fails prints its seed, and tests/README.md has the command that repeats it.
name: Nightly

on:
  schedule:
    - cron: '17 2 * * *'
  workflow_dispatch:

permissions:
  contents: read

jobs:
  tests:
    strategy:
      fail-fast: false
      matrix:
        # The parts of `tests/run --all` that ci.yml lacks, side by side, and then the largest cluster and fresh seeds.
        mode: [--search, --long, --package, --recipes, --kernels, --scale, --fresh beside_haproxy 1000, --fresh status 100]
    uses: ./.github/workflows/tests.yml
    with:
      mode: ${{ matrix.mode }}

  fuzz:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: Swatinem/rust-cache@v2
        with:
          workspaces: tests/fuzz
      - run: cargo install --locked cargo-fuzz
      - name: Run each target for three minutes
        run: |
          for target in $(cargo fuzz list --fuzz-dir tests/fuzz); do
            cargo fuzz run --fuzz-dir tests/fuzz --sanitizer none "$target" -- -max_total_time=180
          done
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: failing-inputs
          path: tests/fuzz/artifacts

  coverage:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: Swatinem/rust-cache@v2
      - run: rustup component add llvm-tools && cargo install --locked cargo-llvm-cov
      - name: Measure the tests that need no network namespaces
        run: cargo llvm-cov --locked --workspace --lib --test import --test sim --html
      - uses: actions/upload-artifact@v4
        with:
          name: coverage
          path: target/llvm-cov/html
