# Runs one nox session with the same programs as .ci/run. The other workflows call it.
name: session

on:
  workflow_call:
    inputs:
      session:
        type: string
        required: true

permissions:
  contents: read

jobs:
  nox:
    runs-on: ubuntu-latest
    container:
      image: buildpack-deps:bookworm # the tests use Debian's packages, such as etcd 3.4 and Chromium
      options: --privileged --init # they create namespaces, and leave orphans that must be reaped
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # the upgrade tests run earlier releases
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - uses: actions/setup-go@v7
        with:
          go-version-file: tests/etcd/3.7/go.mod
          cache-dependency-path: tests/etcd/*/go.sum
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: .ci/install-packages
      - run: make .venv/bin/nox && .venv/bin/nox -s setup
      - run: .venv/bin/nox -s "${{ inputs.session }}"
