"""All readers of secrets and settings accept the same files, and refuse the same files."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tiercluster.common.setting_text import MAX_SECRET_BYTES, read_secret_file
from tiercluster.memoize.code.projects import home_at, possible_homes
from tiercluster.node.workers.etcd_gateway import load_secrets
from tiercluster.procedures.local_secret import read_or_create
from tiercluster.values.signed import VARIABLE, find_secret

SECRET = "sésame, ouvre-toi vite"
FORMS = {
    "bare": "{}",
    "line": "{}\n",
    "windows": "\ufeff{}\r\n",
    "spaces": " {} \t\n",
    "blank lines": "\n{}\n  \n",
}

Reader = Callable[[Path], str]


def _etcd_password(file: Path) -> str:
    file.with_name("username").write_text("root")
    file.rename(file.with_name("password"))
    return load_secrets(file.parent).password


READERS = [read_secret_file, read_or_create, _etcd_password]


@pytest.fixture
def file(tmp_path: Path) -> Path:
    file = tmp_path / "secret"
    file.touch(0o600)
    return file


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("read", READERS)
def test_a_secret_is_the_same_however_its_file_was_saved(
    read: Reader, form: str, file: Path
) -> None:
    file.write_bytes(FORMS[form].format(SECRET).encode())
    assert read(file) == SECRET


@pytest.mark.parametrize("form", FORMS)
def test_a_variable_that_was_filled_from_a_file_has_the_same_secret(form: str) -> None:
    secret = find_secret(None, {VARIABLE: FORMS[form].format(SECRET)})
    assert secret is not None
    assert secret.keys() == (SECRET.encode(),)


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (SECRET.encode("utf-16"), "not UTF-8"),
        (SECRET.encode("cp1252"), "not UTF-8"),
        (SECRET.encode() * MAX_SECRET_BYTES, "exceeds the limit"),
    ],
    ids=["utf-16", "cp1252", "long"],
)
@pytest.mark.parametrize("read", READERS)
def test_a_file_that_would_be_misread_is_refused_and_not_quoted(
    read: Reader, content: bytes, problem: str, file: Path
) -> None:
    file.write_bytes(content)
    with pytest.raises(ValueError, match=problem) as refused:
        read(file)
    assert "ouvre" not in str(refused.value)


def test_a_project_keeps_its_name_if_a_windows_editor_saves_it(tmp_path: Path) -> None:
    (tmp_path / "pyproject.toml").write_bytes('[project]\r\nname = "shop"\r\n'.encode("utf-8-sig"))
    assert home_at(f"{tmp_path}/train.py").name == "shop/train.py"


def test_an_invalid_pyproject_is_reported_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "pyproject.toml").write_text('[project]\nname = "shop"\n<<<<<<< HEAD\n')
    for script in ("train.py", "report.py"):
        list(possible_homes(f"{tmp_path}/{script}"))
    (message,) = caplog.messages
    assert f"{tmp_path}/pyproject.toml is not valid TOML" in message
    assert "line 3" in message
