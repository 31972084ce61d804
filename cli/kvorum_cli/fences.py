"""``--holding``: fence a script's writes with the locks under which it runs."""

import os

import click

from kvorum import Fence, InvalidRequest

FENCES_VARIABLE = "KVORUM_FENCES"
"""The fences of the enclosing commands, outermost first and separated by spaces."""


def fence_variables(fence: Fence) -> dict[str, str]:
    """Return the environment that adds `fence` to the inherited fences."""
    return {FENCES_VARIABLE: f"{os.environ.get(FENCES_VARIABLE, '')} {fence}".strip()}


def _inherited_fences(
    context: click.Context, _parameter: click.Parameter, is_given: bool
) -> list[Fence] | None:
    if not is_given:
        return None
    texts = os.environ.get(FENCES_VARIABLE, "").split()
    if not texts:
        raise click.UsageError(
            f"--holding needs a lock, but {FENCES_VARIABLE} is not set; run this command under "
            "'kvorum lock', 'kvorum elect' or 'kvorum queue pop'",
            context,
        )
    try:
        return [Fence.parse(text) for text in texts]
    except InvalidRequest as error:
        raise click.UsageError(f"{FENCES_VARIABLE} is invalid: {error}", context) from None


holding_option = click.option(
    "--holding",
    is_flag=True,
    callback=_inherited_fences,
    help="Write only while every enclosing lock, leadership and job is held; else exit with 7.",
)
