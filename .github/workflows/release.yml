# docs/internals/releasing.md describes the procedure.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: make release-check TAG="$GITHUB_REF_NAME"

  ci:
    needs: check
    uses: ./.github/workflows/ci.yml

  packages:
    needs: check
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 240
    container:
      # Packages need the glibc of their builder, so those built on the runner itself would not install on Debian 12.
      image: rust:1.95-bookworm
      # The tests mount a private root.
      options: --privileged --init
    env:
      DEBFULLNAME: ${{ vars.DEBFULLNAME }}
      DEBEMAIL: ${{ vars.DEBEMAIL }}
    steps:
      - uses: actions/checkout@v6
        with:
          # Tests read the earlier chart from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      # The chart is the same for both architectures, so one job tests and packages it.
      - if: runner.arch == 'X64'
        run: make package-test chart
      - if: runner.arch != 'X64'
        run: make package-test
        env:
          PYTEST_ADDOPTS: --deselect deployment/test_helm_api_server.py
      - uses: actions/upload-artifact@v7
        with:
          name: packages-${{ runner.arch }}
          path: target/static/packages/mainstem*
          if-no-files-found: error

  image:
    needs: check
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: make image
      - uses: actions/upload-artifact@v7
        with:
          name: image-${{ runner.arch }}
          path: target/static/packages/image-*
          if-no-files-found: error

  publish:
    needs: [ci, packages, image]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          path: target/static/packages
          merge-multiple: true
      - run: echo "$GH_TOKEN" | docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
      - run: make release-publish TAG="$GITHUB_REF_NAME"
