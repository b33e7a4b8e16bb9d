name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-latest
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the history selects the tests
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
          cache: pip
          cache-dependency-path: constraints.txt
      - run: >-
          sudo apt-get update && sudo apt-get install -y --no-install-recommends
          texlive-latex-recommended gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user
      - run: make lint
      - run: make check
      - run: make run
      - run: make docs
      - run: make bench-short
      - run: make all
        if: github.event_name == 'push'

  other-machines:
    strategy:
      fail-fast: false
      matrix:
        include:
          - { os: macos-latest, python: "3.11" }
          # The newest Python for which Ray has wheels.
          - { os: ubuntu-latest, python: "3.14" }
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the history selects the tests
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
          cache: pip
          cache-dependency-path: constraints.txt
      - run: make quick
      - run: .venv/bin/fedsim doctor
      # On macOS, the runs of a study start by "spawn".
      - run: .venv/bin/fedsim compare tests/support/small_study.yaml out=runs/small
