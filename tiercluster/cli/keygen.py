"""`tiercluster keygen`: the keys of a cluster, its nodes, its operator and its clients."""

from __future__ import annotations

import shutil
from pathlib import Path

import click
import zmq

from tiercluster.cluster.session.curve_keys import CLIENT, SERVER, make_keys
from tiercluster.node.security.keys import CLIENTS, NODES, PUBLIC

from . import key_rotation
from .exit_codes import Code, Stop, tell
from .options import json_flag
from .parameters import Location, file_name
from .rendering import print_json

DEFAULT_NODES = ("n1", "n2", "n3")
_DONE = {
    key_rotation.START: "made the next",
    key_rotation.SWITCH: "switched",
    key_rotation.FINISH: "removed the old",
}


@click.command()
@click.option(
    "--out",
    type=Location(file_okay=False),
    default=Path("tiercluster-keys"),
    show_default=True,
    metavar="DIR",
    help="Where to write them.",
)
@click.option(
    "--node", "nodes", type=file_name, multiple=True, metavar="ID", help="[default: n1, n2 and n3]"
)
@click.option(
    "--client", "clients", type=file_name, multiple=True, metavar="NAME", help="An application."
)
@click.option(
    "--rotate",
    "step",
    type=click.Choice(key_rotation.STEPS),
    help="Replace keys without downtime.",
)
@json_flag
def keygen(
    out: Path, nodes: tuple[str, ...], clients: tuple[str, ...], step: str | None, as_json: bool
) -> None:
    """Make CURVE keys for nodes, the operator and clients.

    Existing keys are kept, so more can be added to the same directory. DIR itself is for nodes and
    the operator, and grants full access. DIR/clients/NAME is self-contained and lets one
    application read and write.

    Rotation takes three steps: --rotate start creates the next keys (all, or only those named),
    --rotate switch puts them in place, and --rotate finish removes the old ones. After each step,
    distribute DIR and send SIGHUP to every node (docs/security.md).

    \b
    Example:
      tiercluster keygen --out keys --node n1 --node n2 --node n3 --client web
      tiercluster start --id n1 --listen 10.0.0.1:7701 --keys keys
      tiercluster status --cluster 10.0.0.1:7701 --keys keys
      tiercluster keygen --out keys --rotate start
    """
    if not zmq.has("curve"):
        raise Stop(Code.FAILED, "this libzmq was built without CURVE; install pyzmq's own wheel")
    if step is not None:
        _rotate(out, nodes, clients, step, as_json)
        return
    is_new = not out.exists()
    ids = nodes or (DEFAULT_NODES if is_new else ())
    wanted = [
        SERVER,
        CLIENT,
        *(f"{NODES}/{node}" for node in ids),
        *(f"{CLIENTS}/{name}/{CLIENT}" for name in clients),
    ]
    made = [stem for stem in wanted if _make(out / stem)]
    for name in clients:
        shutil.copyfile(out / f"{SERVER}{PUBLIC}", out / CLIENTS / name / f"{SERVER}{PUBLIC}")
    kept = [stem for stem in wanted if stem not in made]
    if as_json:
        print_json({"directory": str(out), "made": made, "kept": kept})
        return
    for word, stems in (("made", made), ("kept", kept)):
        for stem in stems:
            click.echo(f"{word} {out / stem}{PUBLIC}")


def _rotate(
    out: Path, nodes: tuple[str, ...], clients: tuple[str, ...], step: str, as_json: bool
) -> None:
    try:
        match step:
            case key_rotation.START:
                stems = key_rotation.start(out, key_rotation.stems(out, nodes, clients))
            case key_rotation.SWITCH:
                stems = key_rotation.switch(out)
            case _:
                stems = key_rotation.finish(out)
    except key_rotation.NotNow as error:
        raise Stop(Code.REFUSED, str(error)) from error
    names = [str(stem.relative_to(out)) for stem in stems]
    if as_json:
        print_json({"directory": str(out), "step": step, "keys": names})
        return
    if not names:
        tell("the next keys already exist")
    for name in names:
        click.echo(f"{_DONE[step]} {out / name}{PUBLIC}")
    tell(f"now distribute {out} and send SIGHUP to every node")


def _make(stem: Path) -> bool:
    """Create a key pair and return True; False if it already exists."""
    stem.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    try:
        make_keys(stem.parent, stem.name)
    except FileExistsError:
        return False
    return True
