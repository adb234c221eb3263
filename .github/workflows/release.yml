name: Release

on:
  push:
    tags: ['v[0-9]*']
  # A trial: it builds the files and creates no release.
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        include:
          - { architecture: x86_64, runner: ubuntu-24.04 }
          - { architecture: aarch64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    env:
      ARCHITECTURE: ${{ matrix.architecture }}
    steps:
      - uses: actions/checkout@v4
      - name: Install Rust and the tools for packages
        run: |
          rustup toolchain install --profile minimal stable
          rustup default stable
          sudo tests/scripts/install-packages dpkg-dev rpm buildah podman
      # Static, so that the packages also work on systems with an older glibc.
      - name: Build
        run: config/package/build deb rpm image
      - name: Compare the tag with the version
        if: github.ref_type == 'tag'
        run: test "v$(target/package/chinthe --version | cut -d ' ' -f 2)" = "$GITHUB_REF_NAME"
      - name: Run the program of the Debian package and that of the image
        run: |
          sudo apt-get install --yes ./target/package/chinthe_*.deb
          sudo chinthe lab --script demo
          sudo podman run --rm --network none "oci-archive:$(echo target/package/*.oci.tar)" --version
      - name: Collect the files
        run: |
          mkdir release
          cp target/package/*.{deb,rpm,oci.tar} release/
          version=$(target/package/chinthe --version | cut -d ' ' -f 2)
          tar --create --gzip --owner 0 --group 0 --file "release/chinthe-$version.$ARCHITECTURE.tar.gz" \
            LICENSE-MIT LICENSE-APACHE --directory target/package chinthe
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.architecture }}
          path: release/
          if-no-files-found: error

  publish:
    if: github.ref_type == 'tag'
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
      # For the attestation.
      id-token: write
      attestations: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
      - name: Write the checksums
        run: sha256sum chinthe* >SHA256SUMS
      - name: Attest where the files were built
        uses: actions/attest-build-provenance@v2
        with:
          subject-checksums: SHA256SUMS
      # A draft, so that a person adds the section of the changelog and publishes it.
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "chinthe ${GITHUB_REF_NAME#v}" --notes '' chinthe* SHA256SUMS
