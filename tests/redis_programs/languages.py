"""How the programs of each language are installed and started."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

HERE = Path(__file__).parent
PHP_PACKAGES = (
    "php-cli php-redis php-illuminate-cache php-illuminate-container php-illuminate-redis "
    "php-symfony-cache php-symfony-lock"
)
PHP_PROBE = """
foreach (['Illuminate/Cache', 'Illuminate/Container', 'Illuminate/Redis',
          'Symfony/Component/Cache', 'Symfony/Component/Lock'] as $it) require "$it/autoload.php";
new Redis();
"""
RUBY_PACKAGES = "ruby ruby-activesupport ruby-rack-attack ruby-redis"
RUBY_PROBE = "%w[activesupport rack-attack redis].each { |name| gem name }"


class Missing(Exception):
    """Something is not installed; the message says what to do."""


@dataclass(frozen=True, slots=True)
class Language:
    """``prepare`` installs what it can below the given directory, and returns the command that
    runs a program. It raises `Missing`."""

    name: str
    folder: Path
    suffix: str
    prepare: Callable[[Path], list[str]]


def require(packages: str, *probe: str) -> None:
    """`Missing`, with these Debian packages, unless the command ``probe`` succeeds."""
    if not shutil.which(probe[0]) or subprocess.run(probe, capture_output=True).returncode:
        raise Missing(f"install these first (on Debian 12): sudo apt-get install {packages}")


def _install(pins: Path, place: Path, *commands: list[str]) -> None:
    """Run the commands in a fresh ``place``, unless they have succeeded there for these pins."""
    done = place / "installed"
    if done.exists() and done.read_text() == pins.read_text():
        return
    print(f"installing {pins.name} into {place}, once", file=sys.stderr)
    shutil.rmtree(place, ignore_errors=True)
    place.mkdir(parents=True)
    shutil.copy(pins, place)
    for command in commands:
        if subprocess.run(command, cwd=place, stdout=sys.stderr).returncode:
            raise Missing(f"could not install {pins}: see the messages above, and try again")
    shutil.copy(pins, done)


def _python(directory: Path) -> list[str]:
    place = directory / "python"
    python = str(place / "bin" / "python")
    pip = [sys.executable, "-m", "pip", "--python", python, "--quiet"]
    _install(
        HERE / "python" / "requirements.txt",
        place,
        [sys.executable, "-m", "venv", "--without-pip", "."],
        [*pip, "install", "--no-compile", "--requirement", "requirements.txt"],
    )
    return ["env", "LITELLM_LOCAL_MODEL_COST_MAP=True", python]  # or it downloads prices


def _node(directory: Path) -> list[str]:
    require("nodejs npm", "npm", "--version")
    place = directory / "node"
    npm = ["npm", "install", "--ignore-scripts", "--no-audit", "--no-fund", "--loglevel=error"]
    _install(HERE / "node" / "package.json", place, npm)
    return ["env", f"NODE_PATH={place / 'node_modules'}", "node"]


def _php(_: Path) -> list[str]:
    require(PHP_PACKAGES, "php", "-r", PHP_PROBE)
    return ["php"]


def _ruby(_: Path) -> list[str]:
    require(RUBY_PACKAGES, "ruby", "-e", RUBY_PROBE)
    return ["ruby"]


PYTHON = Language("Python", HERE / "python", ".py", _python)
NODE = Language("Node.js", HERE / "node", ".js", _node)
PHP = Language("PHP", HERE / "php", ".php", _php)
RUBY = Language("Ruby", HERE / "ruby", ".rb", _ruby)
