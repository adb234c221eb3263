# The tests of each change. nightly.yml has the long ones.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  tests:
    strategy:
      fail-fast: false
      matrix:
        mode: ['', --lint]
    uses: ./.github/workflows/tests.yml
    with:
      mode: ${{ matrix.mode }}
