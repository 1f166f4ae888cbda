name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write

jobs:
  release:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - name: Install Rust
        run: |
          rustup toolchain install 1.95.0 --profile minimal
          rustup default 1.95.0
      - name: Check the tag and build
        run: .ci/release "$GITHUB_REF_NAME"
      - name: Check the binary
        run: |
          for check in empty-root cron; do
            sudo env "PATH=$PATH" "tests/release/$check" target/dist/*/bin/leasehold
          done
      - name: Check the image
        run: |
          docker load --input target/dist/*.image.tar.gz
          docker run --rm "leasehold:${GITHUB_REF_NAME#v}" --version
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create --draft --verify-tag "$GITHUB_REF_NAME" target/dist/*.tar.gz*
