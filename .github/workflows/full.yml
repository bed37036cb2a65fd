# Checked by actionlint, but not yet run on GitHub.
name: Full

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  binary:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: rust:1-bookworm
      options: --privileged --init
    outputs:
      groups: ${{ steps.list.outputs.groups }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - name: Prepare the container
        # The checkout belongs to the runner's user, and the container runs as root.
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/full binary
      - name: List the other groups
        id: list
        # The simulation of gossip needs more memory than a runner has.
        run: |
          groups=$(.ci/full --list | cut -d : -f 1 | jq -Rnc '[inputs] - ["binary", "simulation"]')
          echo "groups=$groups" >>"$GITHUB_OUTPUT"
      - name: Pack the binary
        # An artifact does not keep the permissions of its files.
        run: tar -cf binary.tar target/ci/herald* target/ci/training
      - uses: actions/upload-artifact@v4
        with:
          name: binary
          path: binary.tar
          if-no-files-found: error

  group:
    needs: binary
    strategy:
      fail-fast: false
      matrix:
        group: ${{ fromJSON(needs.binary.outputs.groups) }}
    runs-on: ubuntu-24.04
    # Each job also installs its peers, and builds the benchmarks if it needs them.
    timeout-minutes: 90
    container:
      image: rust:1-bookworm
      # Tests create network namespaces, and need an init process that reaps orphans.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/setup-go@v5
        with:
          go-version: "1.26"
          cache: false
      - uses: actions/download-artifact@v4
        with:
          name: binary
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy
          .ci/install maven
          tar -xf binary.tar
          # It would count as a change of the sources.
          rm binary.tar
      - run: .ci/full "$GROUP"
        env:
          GROUP: ${{ matrix.group }}
