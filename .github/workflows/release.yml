# Builds the wheel and the source distribution, and tries both on every supported Python. On a tag
# such as v0.1.0 it also runs the release gate, and then publishes them to PyPI.
# See docs/internals/releasing.md.
name: release
on:
  push:
    branches: [main]
    tags: ["v*"]
  workflow_dispatch:
permissions:
  contents: read
jobs:
  build:
    runs-on: ubuntu-latest
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.14"
      - name: Make the README's links absolute, since PyPI cannot resolve relative ones
        run: |
          base="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
          sed -E -i \
            -e "s|\]\((docs/images/[^)]+)\)|]($base/raw/$GITHUB_SHA/\1)|g" \
            -e "s|(src(set)?=\")(docs/images/)|\1$base/raw/$GITHUB_SHA/\3|g" \
            -e "s|\]\(([^):#][^):]*)\)|]($base/blob/$GITHUB_SHA/\1)|g" README.md
      - run: pip install build twine
      - run: python -m build
      - run: twine check --strict dist/*
      - name: Check that the tag names this version, and that its release notes are dated
        if: github.ref_type == 'tag'
        run: |
          version="${GITHUB_REF_NAME#v}"
          test -f "dist/tiercluster-$version.tar.gz"
          grep -E "^## $version \([0-9-]{10}\)$" CHANGELOG.md
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: dist/
          if-no-files-found: error

  smoke:
    needs: build
    runs-on: ubuntu-latest
    timeout-minutes: 10
    strategy:
      fail-fast: false
      matrix:
        python: ["3.14", "3.15"]
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - uses: actions/download-artifact@v4
        with:
          name: dist
          path: dist/
      - run: python tests/gates/smoke.py dist/*

  gate:
    if: github.ref_type == 'tag' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04  # it has Redis 7.0, which the tests compare with
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0   # the upgrade tests run the previous release
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0   # for the demo's disk
      - run: sudo apt-get update
      - run: sudo apt-get install -y nftables redis-server ccache etcd-server etcd-client
      - run: sudo env "PATH=$PATH" ./dev release   # real faults need root
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: gate
          path: build/gates/

  publish:
    if: github.event_name == 'push' && github.ref_type == 'tag'
    needs: [smoke, gate]
    runs-on: ubuntu-latest
    timeout-minutes: 10
    environment: pypi
    permissions:
      id-token: write  # for trusted publishing; there is no API token to store
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: dist
          path: dist/
      - uses: pypa/gh-action-pypi-publish@release/v1
