# The quick tier and the checks, with the newest dependencies. `./run ci` also runs the other tiers, as root on Debian.
name: test
on: [push, pull_request]
permissions:
  contents: read
jobs:
  run:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        include:
          - { task: demo, python: "3.11" }
          - { task: check, python: "3.11" }
          - { task: test, python: "3.11" }
          - { task: test, python: "3.15" }
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: ./run ${{ matrix.task }}
        env:
          PYTHON: python
  memory: # what the manual offers without Linux: `MemoryCluster`, and `rewind-node dev --memory`
    runs-on: ${{ matrix.system }}
    timeout-minutes: 15
    strategy:
      fail-fast: false
      matrix:
        system: [macos-latest, windows-latest]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - run: python -m pip install ".[node]"
      - run: python tests/node/tools/local/programs/without_linux.py
