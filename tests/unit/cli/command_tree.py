"""List the CLI's subcommands."""

from collections.abc import Iterator

import click

from kvorum_cli.main import cli


def commands(group: click.Group = cli, path: str = "kvorum") -> Iterator[tuple[str, click.Command]]:
    for name, command in group.commands.items():
        if isinstance(command, click.Group):
            yield from commands(command, f"{path} {name}")
        else:
            yield f"{path} {name}", command
