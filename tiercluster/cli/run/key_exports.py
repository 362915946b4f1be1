"""`keygen --export`: a copy of the credentials for each node, without the others' secrets."""

from __future__ import annotations

import stat
from contextlib import suppress
from pathlib import Path

from tiercluster.cli.exit_codes import print_note
from tiercluster.cluster.net.curve_keys import CLIENT, GENERATIONS, SERVER, files_in, server_keys
from tiercluster.common.files import replace_file
from tiercluster.node.access.security import NODES, SECRET, key_files, key_folders


def is_export_of(out: Path, target: Path) -> bool:
    """Return whether ``target`` holds nothing but nodes' copies of the credentials in ``out``."""
    try:
        our_keys = set(server_keys(out))
        return all(
            (copy / f"{SERVER}{SECRET}").exists()
            and not (copy / f"{CLIENT}{SECRET}").exists()  # only an original has the operator's
            and not our_keys.isdisjoint(server_keys(copy))
            for copy in files_in(target)
        )
    except OSError, ValueError:
        return False


def export_keys(out: Path, target: Path) -> None:
    """Write a directory for each node, with all public keys and only the secrets that it needs.

    An earlier export is updated file by file, since nodes may be running from it. Keys that have
    been revoked or rotated out since then are deleted.

    During a rotation, a node accepts the next and the old public keys, but authenticates only with
    its current secrets.
    """
    public_files = _public_files(out)
    cluster_secret = out / f"{SERVER}{SECRET}"
    target.mkdir(parents=True, exist_ok=True, mode=0o700)
    outdated_files = {
        file
        for copy in files_in(target)
        for public_file in _public_files(copy)
        for file in (public_file, public_file.with_suffix(SECRET))
    }

    # Go by the public keys, because a revoked node has none.
    for node_key in key_files(out, out / NODES):
        node = node_key.stem
        node_secret = node_key.with_suffix(SECRET)
        if not node_secret.exists():
            print_note(f"did not export {node}: there is no {node_secret}")
            continue

        for file in (*public_files, cluster_secret, node_secret):
            destination = target / node / file.relative_to(out)
            _copy_if_changed(file, destination)
            outdated_files.discard(destination)
        print_note(f"exported the credentials of {node} to {target / node}")

    for file in outdated_files:
        _delete_with_empty_folders(file, target)


def _public_files(directory: Path) -> list[Path]:
    folders = (folder / age for folder in key_folders(directory) for age in GENERATIONS)
    return [file for folder in folders for file in key_files(directory, folder)]


def _copy_if_changed(source: Path, destination: Path) -> None:
    content = source.read_bytes()
    if destination.exists() and destination.read_bytes() == content:
        return
    destination.parent.mkdir(parents=True, exist_ok=True)
    replace_file(destination, content, mode=stat.S_IMODE(source.stat().st_mode))


def _delete_with_empty_folders(file: Path, top: Path) -> None:
    """Delete a file, and the folders between it and ``top`` that are then empty."""
    file.unlink(missing_ok=True)
    with suppress(OSError):  # The folder is not empty.
        for folder in file.relative_to(top).parents[:-1]:
            (top / folder).rmdir()
