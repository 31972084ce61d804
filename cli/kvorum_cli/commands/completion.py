"""``kvorum completion``: print click's shell completion script.

The script runs ``kvorum`` for every completion.
"""

import click
from click.shell_completion import get_completion_class

from kvorum_cli.settings import Command

COMPLETION_VARIABLE = "_KVORUM_COMPLETE"
SHELLS = ("bash", "zsh", "fish")


@click.command(
    cls=Command,
    examples="""
    eval "$(kvorum completion bash)"                            # in ~/.bashrc
    eval "$(kvorum completion zsh)"                             # in ~/.zshrc
    kvorum completion fish > ~/.config/fish/completions/kvorum.fish
    """,
)
@click.argument("shell", type=click.Choice(SHELLS))
def completion(shell: str) -> None:
    completer = get_completion_class(shell)
    assert completer is not None, "click completes the shells that we offer"
    root = click.get_current_context().find_root()
    click.echo(completer(root.command, {}, "kvorum", COMPLETION_VARIABLE).source())
