"""The text output of `kvorum history`."""

from kvorum import BulkChange, Event
from kvorum_cli.commands.history import _write_folded


async def test_folded_output_escapes_the_prefix_and_limits_lines(capsysbinary):
    async def changes():
        for revision in (9, 8, 7):
            yield BulkChange("delete", b"a\t", 2500, Event("delete", b"a\t1", b"", revision))

    assert await _write_folded(changes(), limit=1) == 2
    assert capsysbinary.readouterr().out == b"9\tunknown\t(unknown)\tdelete\ta\\t*\t(2500 keys)\n"
