"""Only `tiercluster.platforms` knows how systems differ."""

from __future__ import annotations

import re

from tests import ROOT
from tiercluster.platforms import windows_paths

# Each begins with a literal, which makes the search fast.
ONLY_IN_PLATFORMS = (
    r"sys\.platform\b",
    r"platform\.(system|platform|uname|mac_ver)\(",
    r"os\.(name|fsync|fdatasync|posix_fa\w+)\b",
    r"attr\((os|_?socket|select|selectors|mmap|time|fcntl|signal|resource), \"",
    r"from (os|sys|fcntl) import .*\b(platform|fsync|fdatasync|flock)\b",
    r"os\.register_at_fork",
    r"fcntl\.flock\b",
    r"MSG_(DONTWAIT|NOSIGNAL)",
    r"madvise\(",
    r"/proc/(self|sys)\b",
)


def test_no_other_package_asks_for_the_system_or_makes_a_call_that_differs() -> None:
    found = []
    for path in (ROOT / "tiercluster").rglob("*.py"):
        if path.parent.name != "platforms":
            source = path.read_text()
            matches = (re.search(pattern, source) for pattern in ONLY_IN_PLATFORMS)
            found += [f"{path}: {match[0]}" for match in matches if match]
    assert not found, "use tiercluster.platforms"


def test_cached_functions_spell_paths_alike_on_all_systems() -> None:
    paths = (ROOT / "tiercluster" / "memoize").rglob("*.py")
    found = [path for path in paths if re.search(r'(?<![`"])os\.(path\.|stat\()', path.read_text())]
    assert not found, "use os_path and system.stat of tiercluster.platforms"


def test_windows_has_every_path_function_that_the_package_uses() -> None:
    sources = (path.read_text() for path in (ROOT / "tiercluster").rglob("*.py"))
    used = {name for source in sources for name in re.findall(r"os_path\.(\w+)", source)}
    assert sorted(used - vars(windows_paths).keys()) == []
