"""The entry point of the `tiercluster` command, which `python -m tiercluster` runs as well."""

from __future__ import annotations

from tiercluster.platforms.init_process import continue_below_init


def main() -> None:
    """Run the `tiercluster` command, and exit with its code."""
    continue_below_init()

    # Imported late: until the line above, process 1 would lose a SIGTERM.
    from tiercluster.cli.main import main as run_command  # noqa: PLC0415

    run_command()


if __name__ == "__main__":
    main()
