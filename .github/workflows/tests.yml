# One mode of tests/run, with a cache of the compiled dependencies.
name: Tests

on:
  workflow_call:
    inputs:
      mode:
        description: The arguments of tests/run
        type: string
        default: ''

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    # The kernels come from the mirror of the system that runs the tests, which has to be Debian.
    container: ${{ inputs.mode == '--kernels' && 'rust:bookworm' || '' }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          # The long tests build the previous version.
          fetch-depth: 0
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ inputs.mode }}
          workspaces: ${{ inputs.mode == '--lint' && '. -> target/lint' || '.' }}
      # With it, tests/run installs kube-apiserver, cargo-deny, mdBook, actionlint and the oldest Rust.
      - uses: mamba-org/setup-micromamba@v2
        if: inputs.mode == '--lint' || inputs.mode == '--recipes'
        with:
          init-shell: none
      # Root installs the peers and starts systemd in a namespace.
      - name: Run the tests
        env:
          MODE: ${{ inputs.mode }}
        shell: bash
        run: |
          read -ra arguments <<<"$MODE"
          as_root=(env)
          [ "$(id -u)" -eq 0 ] || as_root=(sudo env "PATH=$PATH" "HOME=$HOME")
          "${as_root[@]}" CHINTHE_REQUIRE_PEERS=1 tests/run "${arguments[@]}"
          "${as_root[@]}" chown -R "$(id -u)" target "${CARGO_HOME:-$HOME/.cargo}"
      # The only check that needs the internet, so tests/run doesn't have it.
      - name: Look for known vulnerabilities
        if: inputs.mode == '--lint'
        run: PATH="$PATH:$PWD/target/cargo-deny/bin" cargo deny --locked check advisories
