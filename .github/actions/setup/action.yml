name: Set up the container
description: Adds what the make targets need to a rust:*-bookworm container. The targets install their other tools.

runs:
  using: composite
  steps:
    # The checkout belongs to the runner's user, and git rejects a repository that another user owns.
    - run: chown -R root:root .
      shell: bash
    # The tests use these programs, and not every target installs them.
    - run: apt-get update && apt-get install -y --no-install-recommends e2fsprogs iproute2 lintian procps strace systemd
      shell: bash
    # The console needs a newer Node.js than Debian 12 has.
    - uses: actions/setup-node@v6
      with:
        node-version: 20
    # The tests' schema registry is a Go program.
    - uses: actions/setup-go@v6
      with:
        go-version-file: tests/clients/registry/go.mod
        cache: false
    - uses: mamba-org/setup-micromamba@v3
      with:
        micromamba-version: 2.9.0-0
        micromamba-binary-path: /usr/local/bin/micromamba
        init-shell: none
