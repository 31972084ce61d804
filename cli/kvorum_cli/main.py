"""The entry point of ``kvorum``: the command table and all error handling.

Results are written to standard output. An error is one ``kvorum: ...`` line on standard error, plus
a code from ``exits.Exit``; click's usage errors are also reduced to one line, which suits logs. A
closed output pipe (``kvorum scan | head``) ends the command silently. An unexpected exception is a
bug: it keeps its traceback and has its own exit code.
"""

from __future__ import annotations

import gc
import os
import signal
import sys

try:
    import re
    import traceback
    from collections.abc import Sequence
    from contextlib import suppress

    import click

    from kvorum import ArchiveError
    from kvorum_cli.exits import Exit, OutputClosed, Stop, stop_for_archive
    from kvorum_cli.settings import CommandGroup, LazyCommands, show_help_without_subcommand
    from kvorum_cli.views.output import discard, escape_unencodable_output, write_note
    from kvorum_proto.text.shorten import shorten
except KeyboardInterrupt:  # Ctrl-C during the imports; there is nothing to clean up
    sys.stderr.write("kvorum: interrupted\n")
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.raise_signal(signal.SIGINT)
    raise

PROGRAM = "kvorum"
GARBAGE_AFTER_OBJECTS = 100_000
"""The net number of allocations that triggers a garbage collection."""
SECTIONS = {
    "Keys": {
        "put": "kvorum_cli.commands.kv",
        "get": "kvorum_cli.commands.kv",
        "delete": "kvorum_cli.commands.kv",
        "scan": "kvorum_cli.commands.kv",
        "cas": "kvorum_cli.commands.kv",
        "incr": "kvorum_cli.commands.kv",
        "txn": "kvorum_cli.commands.txn",
        "ls": "kvorum_cli.commands.browse",
        "du": "kvorum_cli.commands.browse",
        "watch": "kvorum_cli.commands.watch",
    },
    "Locks and coordination": {
        "lock": "kvorum_cli.commands.lock",
        "locks": "kvorum_cli.commands.locks",
        "elect": "kvorum_cli.commands.elect",
        "queue": "kvorum_cli.commands.queue",
        "counter": "kvorum_cli.commands.counter",
        "lease": "kvorum_cli.commands.lease",
    },
    "History and copies": {
        "history": "kvorum_cli.commands.history",
        "revert": "kvorum_cli.commands.revert",
        "export": "kvorum_cli.commands.export",
        "import": "kvorum_cli.commands.importing",
        "backup": "kvorum_cli.commands.backup",
        "mirror": "kvorum_cli.commands.mirror",
        "compact": "kvorum_cli.commands.cluster",
    },
    "Local cluster": {
        "up": "kvorum_cli.commands.up",
        "down": "kvorum_cli.commands.up",
        "grow": "kvorum_cli.commands.grow",
    },
    "Cluster administration": {
        "status": "kvorum_cli.commands.cluster",
        "doctor": "kvorum_cli.commands.doctor",
        "member": "kvorum_cli.commands.member",
        "cluster": "kvorum_cli.commands.cluster",
        "ring": "kvorum_cli.commands.ring",
        "transactions": "kvorum_cli.commands.transactions",
        "verify": "kvorum_cli.commands.verify",
    },
    "Security": {
        "user": "kvorum_cli.commands.users",
        "role": "kvorum_cli.commands.users",
        "auth": "kvorum_cli.commands.users",
        "whoami": "kvorum_cli.commands.users",
        "cert": "kvorum_cli.commands.cert",
    },
    "Tools": {
        "bench": "kvorum_cli.commands.bench",
        "completion": "kvorum_cli.commands.completion",
    },
}
"""The headings of ``--help``, each with its commands and the modules that define them."""
COMMANDS = {name: module for section in SECTIONS.values() for name, module in section.items()}


class RootGroup(CommandGroup):
    def format_commands(self, _context: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands under their headings, aligned across all sections."""
        width = max(map(len, COMMANDS))
        for heading, names in SECTIONS.items():
            with formatter.section(heading):
                formatter.write_dl(
                    [
                        (name.ljust(width), self.commands[name].get_short_help_str(formatter.width))
                        for name in names
                    ]
                )


@click.group(
    cls=RootGroup,
    commands=LazyCommands(COMMANDS),
    context_settings={"help_option_names": ["--help", "-h"]},
)
@click.pass_context
def cli(context: click.Context) -> None:
    """Start, use and inspect a kvorum cluster, a replicated key-value store.

    'kvorum up' starts three nodes on this machine. In a second shell, try 'kvorum put greeting
    hello' and 'kvorum get greeting'. Run 'kvorum COMMAND --help' for help on a command.
    """
    show_help_without_subcommand(context)


def main() -> None:
    # Replace streams that the shell closed (``>&-``). Standard input is opened write-only, so that
    # reading fails instead of returning an empty value.
    sys.stdin = sys.stdin or open(os.devnull, "w")  # noqa: SIM115 - for the life of the process
    sys.stdout = sys.stdout or open(os.devnull, "w")  # noqa: SIM115
    sys.stderr = sys.stderr or open(os.devnull, "w")  # noqa: SIM115
    escape_unencodable_output()
    # Objects created by imports are never garbage, and scanning them slows down startup.
    gc.set_threshold(GARBAGE_AFTER_OBJECTS)
    code = run(sys.argv[1:])
    gc.freeze()  # the collection at exit then skips all existing objects
    can_raise_signal = sys.platform != "win32" and signal.getsignal(signal.SIGINT) != signal.SIG_IGN
    if code == Exit.INTERRUPTED and can_raise_signal:
        # Die from SIGINT instead of exiting, so that an enclosing shell loop stops too.
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        os.kill(os.getpid(), signal.SIGINT)
    sys.exit(code)


def run(arguments: Sequence[str]) -> int:
    """Run one command line and return its exit code. Only ``SystemExit`` propagates."""
    try:
        code = cli.main(args=list(arguments), prog_name=PROGRAM, standalone_mode=False)
        sys.stdout.flush()
    except Stop as stop:
        return _end(stop.code, str(stop))
    except ArchiveError as error:
        converted = stop_for_archive(error)
        return _end(converted.code, str(converted))
    except click.UsageError as error:
        return _end(Exit.USAGE, usage_line(error))
    except click.ClickException as error:
        return _end(Exit.USAGE, error.format_message())
    except (click.Abort, KeyboardInterrupt):
        return _end(Exit.INTERRUPTED, "interrupted")
    except (OutputClosed, BrokenPipeError):
        discard(sys.stdout)
        return Exit.OUTPUT_CLOSED
    except OSError as error:
        discard(sys.stdout)
        return _end(Exit.INPUT_OUTPUT, f"cannot read or write: {error.strerror or error}")
    except Exception:  # noqa: BLE001 - reported in full on standard error, with the exit code of a bug
        with suppress(OSError):
            traceback.print_exc()
        return _end(Exit.BUG, "this is a bug in kvorum; please report it with the traceback above")
    return code if isinstance(code, int) else Exit.OK


def usage_line(error: click.UsageError) -> str:
    message = " ".join(error.format_message().split()).rstrip(".")
    if isinstance(error, click.NoSuchOption):
        message += hint_for(error)
    # Join click's suggestion, which may be in parentheses, to the sentence before it.
    message = re.sub(r"'\. (\()?Did you mean (.+\?)(?(1)\))$", r"'; did you mean \2", message)
    path = error.ctx.command_path if error.ctx else PROGRAM
    command = path.removeprefix(PROGRAM).strip()
    if not message[:2].isupper():  # keeps the name of an argument, such as REVISION
        message = message[:1].lower() + message[1:]
    help_prefix = " See" if message.endswith("?") else "; see"
    subject = f"{command}: " if command else ""
    return f"{subject}{message}{help_prefix} '{path} --help'"


def hint_for(error: click.NoSuchOption) -> str:
    """Suggest ``--`` if the unknown option is probably a negative number or belongs to COMMAND."""
    if error.option_name[1:2].isdigit():
        return "; a value that begins with a dash goes after --"
    parameters = error.ctx.command.params if error.ctx else []
    if any(isinstance(each, click.Argument) and each.name == "command" for each in parameters):
        return "; a command with its options goes after --"
    return ""


def _end(code: int, line: str) -> int:
    try:
        sys.stdout.flush()
    except OSError:
        discard(sys.stdout)
    if line:
        write_note(shorten(line))
    return code
