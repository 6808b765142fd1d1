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
  test:
    strategy:
      fail-fast: false
      matrix:
        part: [lint, compute, processes, oldest]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # .ci/run installs Debian's packages as root, and the NAT tests create network namespaces.
    container:
      image: python:3.15-trixie
      options: --init --privileged --shm-size 2g
    env:
      UV_TORCH_BACKEND: cpu
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache: false
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: bash .ci/run ${{ matrix.part }}

  platform:
    strategy:
      fail-fast: false
      matrix:
        os: [macos-15, ubuntu-24.04-arm]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    env:
      UV_TORCH_BACKEND: cpu
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: make demo
      - name: A task with Adam
        run: .venv/bin/torchbft up --task rl --peers 2 --rounds 2
      - name: Install the test dependencies
        run: make .venv/.ready
      - run: .venv/bin/python -m pytest -n 2 tests/conformance
