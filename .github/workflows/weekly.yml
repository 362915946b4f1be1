# One job for each stage of ./dev weekly: all of them once a week, and after a push those whose
# subject it has changed. See docs/internals/testing.md.
name: weekly
on:
  schedule:
    - cron: "17 2 * * 6"
  push:
    branches: [main]
  workflow_dispatch:
permissions:
  contents: read
jobs:
  choose:
    runs-on: ubuntu-latest
    timeout-minutes: 10
    outputs:
      stages: ${{ steps.list.outputs.stages }}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - id: list
        env:
          BEFORE: ${{ github.event.before }}  # empty unless this is a push
        run: |
          names=$(./dev python -m tests.gates weekly --list --since "$BEFORE")
          echo "stages=$(jq -cn --arg names "$names" '$names | split("\n")')" >> "$GITHUB_OUTPUT"

  stage:
    needs: choose
    if: needs.choose.outputs.stages != '[]'
    runs-on: ubuntu-latest
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        stage: ${{ fromJSON(needs.choose.outputs.stages) }}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: sudo apt-get update
      - run: sudo apt-get install -y nftables redis-server ccache etcd-server etcd-client prometheus jq python3-venv
      - if: matrix.stage == 'windows'
        uses: mamba-org/setup-micromamba@v2
      - if: matrix.stage == 'windows'
        run: |
          sudo apt-get install -y --no-install-recommends wine wine64
          sudo ln -s "$MAMBA_EXE" /usr/local/bin/micromamba
      - run: ./dev python -m uv pip install -c constraints.txt --group bench kubernetes-validate
      - if: matrix.stage == 'object-store'
        run: |
          "$CONDA/bin/conda" create -y -p "$RUNNER_TEMP/minio" --override-channels -c conda-forge minio-server
          sudo ln -s "$RUNNER_TEMP/minio/bin/minio" /usr/local/bin/
      - run: sudo ./dev weekly --stage ${{ matrix.stage }}   # the laboratory needs root
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.stage }}
          path: build/gates/

  newest-dependencies:
    if: github.event_name != 'push'
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: truncate -s 0 constraints.txt
      - run: ./dev test

  soak:
    if: github.event_name != 'push'
    runs-on: ubuntu-latest
    timeout-minutes: 210
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: ./dev soak 180
