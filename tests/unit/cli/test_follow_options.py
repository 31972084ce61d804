"""The options of ``kvorum backup follow``."""

import click
import pytest

from kvorum_cli.commands.archive import KEEP_SECONDS_MAX, follow


def test_keep_above_its_maximum_is_rejected():
    context = follow.make_context("follow", ["archive", "--keep", f"{KEEP_SECONDS_MAX}s"])
    assert context.params["keep"] == KEEP_SECONDS_MAX
    with pytest.raises(click.BadParameter):
        follow.make_context("follow", ["archive", "--keep", f"{KEEP_SECONDS_MAX + 1}s"])
