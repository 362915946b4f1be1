name: nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  nightly:
    runs-on: ubuntu-latest
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - run: sudo apt-get update
      - run: sudo apt-get install -y nftables redis-server memcached etcd-server etcd-client jq python3-venv
      - run: ./dev python -m pip install -e '.[bench]'
      - run: sudo ./dev nightly   # the laboratory needs root
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: journal
          path: build/nightly.jsonl
  soak:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - run: ./dev soak 60
