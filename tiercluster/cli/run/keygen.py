"""`tiercluster keygen`: creates and rotates the key pairs of a cluster, its nodes and its clients.

For a rotation, each folder of keys may have two subfolders with files of the same names:

    start    makes the key pairs in next/        (after SIGHUP, nodes accept both)
    switch   moves next/ into place and keeps the previous public keys in old/
    finish   removes old/                        (after SIGHUP, nodes reject the old keys)

Each file is replaced atomically, so a concurrent reader always finds a key.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import click
import zmq

from tiercluster.cli.exit_codes import Code, Stop, print_note
from tiercluster.cli.options import Location, file_name, json_flag
from tiercluster.cli.rendering import print_json
from tiercluster.cluster.net.curve_keys import (
    CLIENT,
    GENERATIONS,
    NEXT,
    OLD,
    SERVER,
    is_in_rotation,
    line_of,
    load_client_keys,
    make_keys,
    read_pair,
    read_public,
    write_for_rotation,
)
from tiercluster.common.credentials import HMAC_KEY_FILE, VARIABLE
from tiercluster.common.files import replace_file
from tiercluster.common.setting_text import MAX_SECRET_BYTES, split_items
from tiercluster.errors import SerializationError
from tiercluster.node.access.rights import Rights
from tiercluster.node.access.security import (
    CLIENTS,
    NODES,
    PUBLIC,
    SECRET,
    application_folders,
    key_files,
    key_folders,
    public_key_text,
    rights_in,
)
from tiercluster.procedures.local_secret import read_or_create
from tiercluster.values.signed import find_secret

from .key_exports import export_keys, is_export_of

START = "start"
SWITCH = "switch"
FINISH = "finish"
STEPS = (START, SWITCH, FINISH)
DEFAULT_NODES = ("n1", "n2", "n3")
_STEP_DESCRIPTIONS = {
    START: "created the next",
    SWITCH: "switched",
    FINISH: "removed the old",
}


class OutOfOrder(Exception):
    """A step of a key rotation was requested at the wrong time. The message says what to do."""


@click.command()
@click.option(
    "--out",
    type=Location(file_okay=False),
    default=Path("tiercluster-credentials"),
    show_default=True,
    metavar="DIR",
    help="Directory to write the credentials to.",
)
@click.option(
    "--node",
    "nodes",
    type=file_name,
    multiple=True,
    metavar="ID",
    help="Node to create credentials for; may be repeated. [default: n1, n2 and n3]",
)
@click.option(
    "--client",
    "clients",
    type=file_name,
    multiple=True,
    metavar="NAME",
    help="Application to create credentials for; may be repeated.",
)
@click.option(
    "--read",
    multiple=True,
    metavar="PATTERN",
    help="Namespaces that the --client may read, such as 'team-a*'; may be repeated.",
)
@click.option(
    "--write",
    multiple=True,
    metavar="PATTERN",
    help="Namespaces that the --client may read and write; may be repeated.",
)
@click.option(
    "--rotate",
    "step",
    type=click.Choice(STEPS),
    help="Run one step of a credential rotation.",
)
@click.option(
    "--export",
    type=Location(file_okay=False),
    metavar="COPIES",
    help=(
        "Also create or update the directory COPIES, with a subdirectory for each node that holds "
        "only the files that this node needs."
    ),
)
@click.option(
    "--token", "--line", is_flag=True, help="Print the --client's credentials as a one-line token."
)
@click.option(
    "--no-pickles",
    is_flag=True,
    help=(
        "Leave the secret for signed pickles out of the --client's directory and token, for jobs "
        "that run untrusted code."
    ),
)
@json_flag
def keygen(
    out: Path,
    nodes: tuple[str, ...],
    clients: tuple[str, ...],
    read: tuple[str, ...],
    write: tuple[str, ...],
    step: str | None,
    export: Path | None,
    token: bool,
    no_pickles: bool,
    as_json: bool,
) -> None:
    """Create credentials (CURVE key pairs) for nodes, clients and the operator.

    Existing credentials are kept, so you can add more to the same directory. DIR itself is for the
    operator, and grants full access. A node needs the public files in DIR, but only two of the
    secret keys: `cluster.key_secret`, and the node's own in DIR/nodes. --export writes such a copy
    for each node, or updates the copies of an earlier export. DIR/clients/NAME is self-contained
    and lets one application read and write. A running node accepts a new application as soon as its
    directory has DIR/clients/NAME/client.key.

    --token prints the contents of DIR/clients/NAME as one line, for TIERCLUSTER_CREDENTIALS or a CI
    secret.

    The operator and each --client get the secret for signed pickles, also if their credentials
    already exist. It is TIERCLUSTER_HMAC_KEY if that is set, or else DIR/hmac_key, which is created
    if necessary.

    --read and --write restrict an application to these namespaces, and replace its earlier rights.
    Without either, a new application may use all namespaces.

    To rotate credentials without downtime, run three steps: --rotate start creates new key pairs
    (all of them, or only those you name), --rotate switch activates them, and --rotate finish
    removes the old ones. After each step, replace the directories of the nodes and applications,
    and send SIGHUP to every node.

    \b
    Example:
      tiercluster keygen --out credentials --node n1 --node n2 --node n3 --client web
      tiercluster keygen --out credentials --client web --token
      tiercluster keygen --out credentials --client ci --read 'team-a*' --write ci
      tiercluster keygen --out credentials --export nodes
      tiercluster start --id n1 --listen 10.0.0.1:7701 --credentials nodes/n1
      tiercluster status --cluster 10.0.0.1:7701 --credentials credentials
      tiercluster keygen --out credentials --rotate start
    """
    if not zmq.has("curve"):
        raise Stop(
            Code.FAILED,
            "the installed pyzmq uses a libzmq without CURVE encryption, which credentials need; "
            "reinstall pyzmq from its wheel on PyPI",
        )
    if export is not None and export.exists() and not is_export_of(out, export):
        raise Stop(
            Code.REFUSED,
            f"{export} already exists, and is not an export of the credentials in {out}: remove "
            "it, or --export to another path",
        )
    if export is not None and _are_nested(out, export):
        raise click.UsageError("--export needs a directory of its own, separate from --out")

    if (read or write) and (step or not clients):
        raise click.UsageError(
            "--read and --write need --client NAME, and cannot be combined with --rotate"
        )
    if no_pickles and (step or not clients):
        raise click.UsageError(
            "--no-pickles needs --client NAME, and cannot be combined with --rotate"
        )
    if token and (step or len(clients) != 1):
        raise click.UsageError(
            "to print a token, pass --token and one --client NAME, without --rotate"
        )
    try:
        rights = Rights(_patterns_in(read), _patterns_in(write)) if read or write else None
    except ValueError as error:
        raise click.UsageError(str(error)) from error

    try:
        if step is None:
            made, kept = _create_missing_keys(out, nodes, clients, rights)
            hmac_key = _hand_out_hmac_key(out, clients, kept, no_pickles=no_pickles)
            text = _encode_token(out, clients[0], hmac_key) if token else ""
            _print_created_keys(out, made, kept, text, as_json)
        else:
            _rotate(out, nodes, clients, step, as_json)
        if export is not None:
            export_keys(out, export)
    except ValueError as error:  # an unreadable folder
        raise Stop(Code.FAILED, str(error)) from error


def _are_nested(*paths: Path) -> bool:
    """Return whether one of the paths contains the others, after resolving symbolic links."""
    real_paths = [os.path.realpath(path) for path in paths]
    return os.path.commonpath(real_paths) in real_paths


def _create_missing_keys(
    out: Path,
    nodes: tuple[str, ...],
    clients: tuple[str, ...],
    rights: Rights | None,
) -> tuple[list[str], list[str]]:
    """Create the missing key pairs.

    Returns:
        The paths, without suffix, of the new key pairs and of the existing key pairs.
    """
    is_new = not any(key_files(out, folder) for folder in key_folders(out))
    if is_new and not nodes:
        nodes = DEFAULT_NODES
    wanted = [
        SERVER,
        CLIENT,
        *(f"{NODES}/{node}" for node in nodes),
        *(f"{CLIENTS}/{name}/{CLIENT}" for name in clients),
    ]

    # Refuse a key pair that was revoked, which leaves a secret key without a public key.
    for stem in wanted:
        public = _public_key_file(out / stem)
        secret = public.with_suffix(SECRET)
        if secret.exists() and not public.exists():
            raise Stop(
                Code.REFUSED,
                f"the public key {public} is missing: to create a new key pair, delete {secret} "
                "and run this command again",
            )

    _delete_revoked_keys(out)
    made = [stem for stem in wanted if _create_pair_if_missing(out / stem)]
    for name in clients:
        _copy_server_keys(out, out / CLIENTS / name)
        if rights is not None:
            file = _public_key_file(out / CLIENTS / name / CLIENT)
            replace_file(file, public_key_text(read_public(file), rights))
            is_new_client = f"{CLIENTS}/{name}/{CLIENT}" in made
            if not is_new_client:
                print_note(
                    f"the access rights of {name} were written to {file}: copy that file to every "
                    "node, and send each node SIGHUP"
                )
    return made, [stem for stem in wanted if stem not in made]


def _print_created_keys(
    out: Path, made: list[str], kept: list[str], token: str, as_json: bool
) -> None:
    """Print which key pairs are new and which already existed, or the token if there is one."""
    if as_json:
        document = {"directory": str(out), "made": made, "kept": kept}
        if token:
            document |= {"token": token, "line": token}
        print_json(document)
        return

    cluster_existed = SERVER in kept
    new_clients = [stem for stem in made if Path(stem).is_relative_to(CLIENTS)]
    if cluster_existed and len(made) > len(new_clients):
        print_note(
            "to make running nodes accept the new credentials, copy the new .key files to every "
            "node, and send each node SIGHUP"
        )
    elif cluster_existed and new_clients:
        files = " and ".join(f"{stem}{PUBLIC}" for stem in new_clients)
        print_note(
            f"a running node that uses {out} accepts the new credentials at once; if a node has "
            f"its own copy of that directory, add {files} to the copy"
        )
    if token:
        print_note(
            f"keep this token secret; to use it, put it in the environment variable {VARIABLE}."
        )
        click.echo(token)
        return

    for label, stems in (("made", made), ("kept", kept)):
        for stem in stems:
            pair = (f"{out / stem}{PUBLIC}", f"{out / stem}{SECRET}")
            existing_files = [file for file in pair if os.path.exists(file)]
            click.echo(f"{label} {' and '.join(existing_files)}")
    print_note("to get a client's credentials as a token, add --client NAME --token")


def _encode_token(out: Path, client: str, hmac_key: bytes | None) -> str:
    """Encode a client's credentials as a one-line token.

    Unlike a directory, a token cannot be updated at each step of a rotation. So once a rotation has
    started, the token has the client's next key and both of the cluster's keys, and stays valid
    through the remaining steps.
    """
    folder = out / CLIENTS / client
    keys = load_client_keys(folder)

    next_key_file = _public_key_file(folder / NEXT / CLIENT)
    if is_in_rotation(next_key_file):
        public, secret = read_pair(next_key_file.with_suffix(SECRET))
        keys = replace(keys, public=public, secret=secret)
    return line_of(keys, hmac_key or b"")


def _hand_out_hmac_key(
    out: Path, clients: tuple[str, ...], kept: list[str], *, no_pickles: bool
) -> bytes | None:
    """Put the secret for pickles into the clients' directories, and return what they have now.

    ``kept`` lists the key pairs that existed before, whose directories may be in use.
    """
    if not clients:
        if find_secret(None, os.environ, os.fspath(out)) is None:
            read_or_create(out / HMAC_KEY_FILE)  # for the operator
        return None

    hmac_key = None if no_pickles else _load_hmac_key(out)
    for name in clients:
        folder = out / CLIENTS / name
        was_changed = _set_hmac_key(folder, hmac_key)
        if was_changed and f"{CLIENTS}/{name}/{CLIENT}" in kept:
            action = "removed from" if no_pickles else "written to"
            print_note(
                f"the secret for signed pickles was {action} {folder}: if an application uses "
                "that directory, give it a new copy, and restart it"
            )
    return hmac_key


def _load_hmac_key(out: Path) -> bytes:
    """Return the secret that signs pickles, from the environment or else the operator's file.

    If the operator has no such file yet, it is created. An existing one is never changed, since it
    may be the only copy of its secret.
    """
    file = out / HMAC_KEY_FILE
    secret = find_secret(None, os.environ, os.fspath(out))
    if secret is None:
        return read_or_create(file).encode()

    try:
        hmac_key = secret.keys()[0]
    except SerializationError as error:
        raise ValueError(str(error)) from None
    if len(hmac_key) >= MAX_SECRET_BYTES:
        raise ValueError(
            f"the secret for pickles is too long: the limit is {MAX_SECRET_BYTES} bytes"
        )

    if not os.path.lexists(file):
        _set_hmac_key(out, hmac_key)
        print_note(
            f"the secret in TIERCLUSTER_HMAC_KEY was saved in {file}; to keep it off this disk, "
            "delete that file, and create applications with --no-pickles"
        )
    return hmac_key


def _set_hmac_key(folder: Path, hmac_key: bytes | None) -> bool:
    """Give a directory of credentials this secret, or none. Return whether that was a change."""
    file = folder / HMAC_KEY_FILE
    old_content = file.read_bytes() if file.exists() else None
    content = None if hmac_key is None else hmac_key + b"\n"
    if content == old_content:
        return False

    if content is None:
        file.unlink()
    else:
        replace_file(file, content, mode=0o600)
    return True


def _rotate(
    out: Path, nodes: tuple[str, ...], clients: tuple[str, ...], step: str, as_json: bool
) -> None:
    """Run one step of a key rotation, and print what has changed and what to do next."""
    try:
        if step == START:
            changed = _start_rotation(out, _select_keys(out, nodes, clients))
            if changed:
                _rotate_hmac_key(out, is_full=out / SERVER in changed)
        elif step == SWITCH:
            changed = _switch_keys(out)
        else:
            changed = _finish_rotation(out)
    except OutOfOrder as error:
        raise Stop(Code.REFUSED, str(error)) from error

    names = [str(stem.relative_to(out)) for stem in changed]
    if as_json:
        print_json({"directory": str(out), "step": step, "keys": names})
        return

    if not names:
        print_note("the next credentials already exist, because this rotation was started earlier")
    for name in names:
        click.echo(f"{_STEP_DESCRIPTIONS[step]} {out / name}{PUBLIC}")
    print_note("now distribute the credentials (see --export) and send SIGHUP to every node")
    if step == START:
        print_note(
            "then give each client that uses a token a new one (--client NAME --token): older "
            "tokens stop working after `--rotate switch`"
        )
    if step == FINISH:
        print_note(
            "replace each node's credentials directory as a whole: copying the new files into it "
            "would keep the old keys valid"
        )


def _rotate_hmac_key(out: Path, *, is_full: bool) -> None:
    """In a full rotation, replace the secret for pickles in all directories that have it.

    Unlike old keys, the old secret gets no grace period: whoever knows it may already have stored a
    malicious pickle.
    """
    file = out / HMAC_KEY_FILE
    if not is_full:
        if file.exists():
            print_note(
                "the secret that signs pickles stays the same; if a token has leaked, rotate all "
                "credentials (--rotate without --node or --client)"
            )
        return

    if find_secret(None, os.environ) is not None:
        print_note(
            "set TIERCLUSTER_HMAC_KEY to a new secret yourself, and run `keygen --client NAME` for "
            "each application; otherwise, the new credentials have the old secret for pickles"
        )
    folders = [folder for folder in application_folders(out) if (folder / HMAC_KEY_FILE).exists()]
    if not file.exists() and not folders:
        return

    file.unlink(missing_ok=True)
    hmac_key = _load_hmac_key(out)
    for folder in folders:
        _set_hmac_key(folder, hmac_key)
    print_note(
        "the new credentials have a new secret for signing pickles, which an application uses once "
        "it is restarted: pickled results are computed again, and the caches of web frameworks "
        "start empty; all other values are kept"
    )


def _copy_server_keys(out: Path, application: Path) -> None:
    """Copy the cluster's current, next and old public keys to an application's directory.

    An application may be added in the middle of a rotation, when nodes may present any of them.
    """
    for generation in GENERATIONS:
        server = _public_key_file(out / generation / SERVER)
        if server.exists():
            (application / generation).mkdir(mode=0o700, exist_ok=True)
            shutil.copyfile(server, _public_key_file(application / generation / SERVER))


def _create_pair_if_missing(stem: Path) -> bool:
    """Create a key pair unless its public key exists, and return whether it was created.

    A secret key without a public key grants no access, and is replaced.
    """
    public = _public_key_file(stem)
    secret = public.with_suffix(SECRET)
    if public.exists():
        if not secret.exists():
            print_note(
                f"{public} has no secret key here; if the secret key is lost, delete {public} and "
                "run this command again"
            )
        return False
    secret.unlink(missing_ok=True)
    stem.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    make_keys(stem.parent, stem.name)
    return True


# --- Rotation -------------------------------------------------------------------------------------


def _select_keys(out: Path, nodes: Iterable[str], clients: Iterable[str]) -> list[Path]:
    """Return the key paths, without suffix, of the named nodes and clients, or else of all."""
    named = [out / NODES / node for node in nodes]
    named += [out / CLIENTS / name / CLIENT for name in clients]
    if named:
        return named

    stems = []
    for folder in key_folders(out):
        for file in key_files(out, folder):
            stem = file.with_suffix("")
            # Each client's folder has a copy of the cluster's public key, which is not a pair.
            is_copy = stem.name == SERVER and stem.parent not in (out, out / NODES)
            if not is_copy:
                stems.append(stem)
    return stems


def _start_rotation(out: Path, wanted: Iterable[Path]) -> list[Path]:
    """Create the next key pairs, and return the paths, without suffix, of the keys to replace.

    Raises:
        OutOfOrder: A key is missing, there are no keys, or the last rotation is not finished.
    """
    wanted = list(wanted)
    _refuse_unfinished(out)
    if not wanted:
        raise OutOfOrder(
            f"there are no credentials in {out} to rotate: create them without --rotate"
        )
    for stem in wanted:
        if not _public_key_file(stem).exists():
            raise OutOfOrder(
                f"there is no {_public_key_file(stem)} to rotate: create it without --rotate"
            )

    _delete_revoked_keys(out)
    made = [stem for stem in wanted if _create_pair_if_missing(stem.parent / NEXT / stem.name)]
    for stem in made:
        file = _public_key_file(stem.parent / NEXT / stem.name)
        write_for_rotation(file, read_public(file), current=read_public(_public_key_file(stem)))
    for folder in application_folders(out):
        _copy_server_keys(out, folder)
    return made


def _switch_keys(out: Path) -> list[Path]:
    """Activate the key pairs that `--rotate start` has created, and keep the old public keys.

    Return the paths, without suffix, of the keys that were replaced.
    """
    _refuse_unfinished(out)
    if _public_key_file(out / NEXT / SERVER).exists():
        # Fail now if the cluster's key is unreadable, or only the clients would switch keys.
        read_public(_public_key_file(out / SERVER))
    _delete_revoked_keys(out)

    changed = []
    for folder in key_folders(out):
        for next_file in key_files(out, folder / NEXT):
            _activate_key(folder, next_file)
            changed.append(folder / next_file.stem)
        _remove_key_folder(out, folder / NEXT)
    if not changed:
        raise OutOfOrder("no rotation is in progress: begin with `--rotate start`")
    return changed


def _activate_key(folder: Path, next_file: Path) -> None:
    """Replace a key pair with its successor, keeping its access rights and its old public key."""
    current_file = _public_key_file(folder / next_file.stem)
    (folder / OLD).mkdir(mode=0o700, exist_ok=True)
    old_key = read_public(current_file)
    rights = rights_in(current_file)
    write_for_rotation(folder / OLD / next_file.name, old_key, current=read_public(next_file))

    for secret in next_file.parent.glob(f"{next_file.stem}{SECRET}"):
        os.replace(secret, folder / secret.name)
    replace_file(current_file, public_key_text(read_public(next_file), rights))


def _finish_rotation(out: Path) -> list[Path]:
    """Delete the keys that a rotation has replaced, and return their paths without suffix."""
    gone = []
    for folder in key_folders(out):
        gone += [folder / file.stem for file in key_files(out, folder / OLD)]
        _remove_key_folder(out, folder / OLD)
    if not gone:
        raise OutOfOrder(
            "there are no old credentials to remove: `--rotate finish` must follow "
            "`--rotate switch`"
        )
    return gone


def _delete_revoked_keys(out: Path) -> None:
    """Delete the next and old keys of credentials that were revoked during a rotation.

    Those keys grant no access, but the step "switch" would make them valid again.
    """
    for folder in key_folders(out):
        for file in (*key_files(out, folder / NEXT), *key_files(out, folder / OLD)):
            if not is_in_rotation(file):
                _delete_pair(file)


def _refuse_unfinished(out: Path) -> None:
    """Raise OutOfOrder if the old keys of the previous rotation have not been removed yet."""
    for folder in key_folders(out):
        if key_files(out, folder / OLD):
            raise OutOfOrder(
                f"{folder / OLD} holds credentials from the last rotation: run `--rotate finish` "
                "first"
            )


def _public_key_file(stem: Path) -> Path:
    return stem.with_name(stem.name + PUBLIC)


def _delete_pair(public: Path) -> None:
    public.with_suffix(SECRET).unlink(missing_ok=True)
    public.unlink()


def _remove_key_folder(out: Path, folder: Path) -> None:
    """Delete our keys in the folder, and the folder unless it holds other files."""
    for file in key_files(out, folder):
        _delete_pair(file)
    if folder.exists() and not any(folder.iterdir()):
        folder.rmdir()


def _patterns_in(options: tuple[str, ...]) -> tuple[str, ...]:
    """Split and trim the values of --read or --write. An empty one names the default namespace."""
    return tuple(pattern for text in options for pattern in split_items(text) or [""])
