"""No release goes out without archives, an upgrade step and a version of its own."""

from __future__ import annotations

import json
import re
import tarfile
from hashlib import sha256

import tiercluster
from tests import ROOT
from tiercluster.common.formats import FORMATS, FORMATS_FILE, OLDEST_FORMATS
from tiercluster.tiermap import THIS_RELEASE, Release

from .releases import HERE, version_of
from .results import RECOMPUTED

CHANGELOG = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
DATED_VERSIONS = re.findall(r"^## (\S+) \(\d{4}-\d\d-\d\d", CHANGELOG, re.MULTILINE)
# The archives of the published releases, with their checksums.
RELEASED = {
    name: checksum
    for checksum, name in map(str.split, (HERE / "SHA256SUMS").read_text().splitlines())
}
RELEASED_VERSIONS = {version_of(name) for name in RELEASED}


def formats_in(archive: str) -> dict[str, int]:
    with tarfile.open(HERE / archive) as files:
        file = files.extractfile(f"./{FORMATS_FILE}")
        assert file is not None
        return dict(json.load(file))


def test_no_archive_of_a_release_was_replaced_or_removed() -> None:
    checksums = {name: sha256((HERE / name).read_bytes()).hexdigest() for name in RELEASED}
    assert checksums == RELEASED, "restore the archive, and keep reading its format"


def test_the_formats_of_all_releases_count_as_readable() -> None:
    for archive in RELEASED:
        if archive.endswith(".tar.gz"):
            for name, version in formats_in(archive).items():
                assert OLDEST_FORMATS.get(name, 0) <= version <= FORMATS[name], (archive, name)


def test_this_version_is_not_that_of_an_earlier_release() -> None:
    assert tiercluster.__version__ not in RELEASED_VERSIONS
    assert len(DATED_VERSIONS) == len(set(DATED_VERSIONS))


def test_nodes_announce_this_version() -> None:
    assert Release.parse(tiercluster.__version__) == THIS_RELEASE, "update tiermap/types.py"


def test_every_earlier_release_has_its_archives() -> None:
    assert set(DATED_VERSIONS) - {tiercluster.__version__} == RELEASED_VERSIONS


def test_the_changelog_says_which_results_are_computed_once_more() -> None:
    sections = re.findall(r"^#+ Upgrading.*?(?=^## |\Z)", CHANGELOG, re.MULTILINE | re.DOTALL)
    steps = " ".join(" ".join(sections).split())
    phrases = [phrase for calls in RECOMPUTED.values() for phrase in calls.values()]
    assert [phrase for phrase in phrases if not phrase or phrase not in steps] == []


def test_the_newest_dated_version_has_complete_archives() -> None:
    version = DATED_VERSIONS[0]
    advice = "make them with `./dev python -m tests.compatibility.upgrade`"
    assert list(HERE.glob(f"maps-{version}*.xz")), advice

    pythons = re.findall(r"Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text())
    if version != tiercluster.__version__:  # An earlier release did not run on the newer ones.
        pythons = pythons[:1]
    paths = [HERE / f"results-{version}-py{python}.json" for python in pythons]
    calls = [call for path in paths for call in json.loads(path.read_text()).values()]
    assert {call["found"] for call in calls} == {"hit"}, advice

    if version == tiercluster.__version__:
        node, local = (formats_in(f"{kind}-{version}.tar.gz") for kind in ("node", "local"))
        assert node | local == local | node == FORMATS, advice
