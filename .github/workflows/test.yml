# The quick tier and the checks, with the newest dependencies. `./run ci` also runs the other tiers, as root on Debian.
name: test
on: [push, pull_request]
permissions:
  contents: read
jobs:
  run:
    runs-on: ${{ matrix.system || 'ubuntu-latest' }}
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        include:
          - { task: demo, python: "3.15" }
          - { task: check, python: "3.14" }
          - { task: test, python: "3.14" }
          - { task: test, python: "3.15" }
          - { task: test, python: "3.14", system: ubuntu-24.04-arm } # Only real Arm has its weaker order of memory.
          - { task: demo, python: "3.14", system: macos-latest }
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
  without-linux: # what the manual offers on macOS and Windows
    runs-on: ${{ matrix.system }}
    timeout-minutes: 15
    strategy:
      fail-fast: false
      matrix:
        include:
          - { system: macos-latest, python: "3.15" }
          - { system: windows-latest, python: "3.15" }
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: python -m pip install ".[gateway,node,sql]"
      - run: python tests/platforms/programs/without_linux.py
