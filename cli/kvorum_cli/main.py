"""The entry point of ``kvorum``: the command table and all error handling.

Results are written to standard output. An error is one ``kvorum: ...`` line on standard error, plus
a code from ``exits.Exit``; click's usage errors are also reduced to one line, which suits logs. A
closed output pipe (``kvorum scan | head``) ends the command silently. An unexpected exception is a
bug: it keeps its traceback and has its own exit code.
"""

import gc
import os
import signal
import sys

# Objects created by imports are never garbage, and scanning them slows down startup.
gc.disable()
try:
    import inspect
    import keyword
    import re
    from collections import UserDict
    from collections.abc import Sequence
    from contextlib import suppress
    from importlib import import_module
    from typing import TYPE_CHECKING, Any, NamedTuple, cast

    import click

    from kvorum_cli.exits import Exit, OutputClosed, Stop
    from kvorum_cli.settings import CommandGroup, show_help_without_subcommand
    from kvorum_cli.views.output import discard, escape_unencodable_output, write_note
    from kvorum_proto.text.shorten import shorten
except KeyboardInterrupt:  # Ctrl-C during the imports; there is nothing to clean up
    sys.stderr.write("kvorum: interrupted\n")
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.raise_signal(signal.SIGINT)
    raise
finally:
    gc.freeze()
    gc.enable()

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

PROGRAM = "kvorum"
GARBAGE_AFTER_OBJECTS = 100_000
"""The net number of allocations that triggers a garbage collection."""


class Entry(NamedTuple):
    module: str
    """The module that defines the command."""
    summary: str
    """The first paragraph of the command's help. The docstring of its function has the others."""


SECTIONS = {
    "Keys": {
        "put": Entry("kvorum_cli.commands.kv", "Set KEY to VALUE and print the new revision."),
        "get": Entry("kvorum_cli.commands.kv", "Print the value of KEY."),
        "delete": Entry("kvorum_cli.commands.delete", "Delete KEY, or a range of keys."),
        "scan": Entry("kvorum_cli.commands.kv", "List keys and values in key order."),
        "cas": Entry("kvorum_cli.commands.kv", "Set KEY only if it has the expected value."),
        "incr": Entry("kvorum_cli.commands.kv", "Add to the integer in KEY and print the sum."),
        "txn": Entry(
            "kvorum_cli.commands.txn", "Apply operations atomically, subject to conditions."
        ),
        "ls": Entry("kvorum_cli.commands.browse", "List one level of keys, like a directory."),
        "du": Entry("kvorum_cli.commands.browse", "Show the number of keys and bytes by prefix."),
        "watch": Entry(
            "kvorum_cli.commands.watch", "Print every change of KEY, a prefix, or all keys."
        ),
    },
    "Locks and coordination": {
        "lock": Entry("kvorum_cli.commands.lock", "Run COMMAND while holding the lock NAME."),
        "locks": Entry(
            "kvorum_cli.commands.locks", "Inspect and break locks, semaphores and elections."
        ),
        "elect": Entry(
            "kvorum_cli.commands.elect", "Run COMMAND while this process is the leader."
        ),
        "queue": Entry(
            "kvorum_cli.commands.queue", "Add, process, list and repair the jobs of queues."
        ),
        "counter": Entry("kvorum_cli.commands.counter", "Read, change and set counters."),
        "lease": Entry(
            "kvorum_cli.commands.lease", "Manage leases, which delete their keys on expiry."
        ),
    },
    "History and copies": {
        "history": Entry(
            "kvorum_cli.commands.history", "List the changes of KEY or a prefix, newest first."
        ),
        "revert": Entry(
            "kvorum_cli.commands.revert", "Return KEY, or a prefix, to an earlier state."
        ),
        "export": Entry(
            "kvorum_cli.commands.export", "Write keys, values and TTLs to FILE as JSON Lines."
        ),
        "import": Entry("kvorum_cli.commands.importing", "Write the keys in FILE to the cluster."),
        "backup": Entry("kvorum_cli.commands.backup", "Save, inspect and restore backups."),
        "mirror": Entry(
            "kvorum_cli.commands.mirror", "Copy keys to another cluster and follow their changes."
        ),
        "compact": Entry("kvorum_cli.commands.cluster", "Discard the history before REVISION."),
    },
    "Local cluster": {
        "up": Entry("kvorum_cli.commands.up", "Run a cluster on this machine until Ctrl-C."),
        "down": Entry("kvorum_cli.commands.up", "Stop the cluster of 'kvorum up'."),
        "grow": Entry("kvorum_cli.commands.grow", "Add nodes to the cluster of 'kvorum up'."),
    },
    "Cluster administration": {
        "status": Entry("kvorum_cli.commands.cluster", "Show the status of every node and group."),
        "doctor": Entry(
            "kvorum_cli.commands.doctor", "Check this machine and the cluster for problems."
        ),
        "member": Entry(
            "kvorum_cli.commands.member", "Show and change the members of the cluster."
        ),
        "cluster": Entry(
            "kvorum_cli.commands.cluster", "Create a cluster's files, and manage its settings."
        ),
        "ring": Entry("kvorum_cli.commands.ring", "Show the partition placement, or locate KEY."),
        "transactions": Entry(
            "kvorum_cli.commands.transactions", "Inspect unfinished transactions and their locks."
        ),
        "verify": Entry(
            "kvorum_cli.commands.verify", "Check that the replicas of every group are identical."
        ),
    },
    "Security": {
        "user": Entry("kvorum_cli.commands.users", "Show and change the users of the cluster."),
        "role": Entry("kvorum_cli.commands.users", "Show and change roles and their permissions."),
        "auth": Entry("kvorum_cli.commands.users", "Enable, disable and inspect authentication."),
        "whoami": Entry("kvorum_cli.commands.users", "Show your user, roles and permissions."),
        "cert": Entry("kvorum_cli.commands.cert", "Create and revoke TLS certificates."),
    },
    "Tools": {
        "bench": Entry("kvorum_cli.commands.bench", "Measure throughput and latency."),
        "completion": Entry("kvorum_cli.commands.completion", "Print a shell completion script."),
    },
}
"""The headings of ``--help``, each with its commands."""
COMMANDS = {name: entry for section in SECTIONS.values() for name, entry in section.items()}


class LazyCommands(UserDict[str, Any]):
    """A mapping of commands that replaces each `Entry` with its command on first access."""

    def __getitem__(self, name: str) -> click.Command:
        entry = super().__getitem__(name)
        if isinstance(entry, Entry):
            module = import_module(entry.module)
            command = getattr(module, f"{name}_" if keyword.iskeyword(name) else name)
            command.help = f"{entry.summary}\n\n{inspect.cleandoc(command.help or '')}".rstrip()
            self.data[name] = command
        return cast("click.Command", self.data[name])


class RootGroup(CommandGroup):
    """The group of all commands. It lists them without importing their modules."""

    def format_commands(self, _context: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands under their headings, aligned across all sections."""
        width = max(map(len, COMMANDS))
        for heading, names in SECTIONS.items():
            with formatter.section(heading):
                formatter.write_dl(
                    [
                        (name.ljust(width), _outline(name).get_short_help_str(formatter.width))
                        for name in names
                    ]
                )

    def shell_complete(self, context: click.Context, incomplete: str) -> list[CompletionItem]:
        from click.shell_completion import CompletionItem

        commands = [
            CompletionItem(name, help=_outline(name).get_short_help_str())
            for name in COMMANDS
            if name.startswith(incomplete)
        ]
        return commands + click.Command.shell_complete(self, context, incomplete)


def _outline(name: str) -> click.Command:
    return click.Command(name, help=COMMANDS[name].summary)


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
    gc.set_threshold(GARBAGE_AFTER_OBJECTS)  # more than the imports of a command allocate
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
    except click.UsageError as error:
        return _end(Exit.USAGE, usage_line(error))
    except click.ClickException as error:
        return _end(Exit.USAGE, error.format_message())
    except click.Abort, KeyboardInterrupt:
        return _end(Exit.INTERRUPTED, "interrupted")
    except OutputClosed, BrokenPipeError:
        discard(sys.stdout)
        return Exit.OUTPUT_CLOSED
    except OSError as error:
        discard(sys.stdout)
        return _end(Exit.INPUT_OUTPUT, f"cannot read or write: {error.strerror or error}")
    except Exception as error:  # noqa: BLE001 - a bug is reported in full, with its own exit code
        return _end_with(error)
    return code if isinstance(code, int) else Exit.OK


def _end_with(error: Exception) -> int:
    """Report an archive's error, which can also occur in a command without a cluster, or a bug."""
    import traceback

    from kvorum import ArchiveError
    from kvorum_cli.sdk_errors import stop_for_archive

    if isinstance(error, ArchiveError):
        stop = stop_for_archive(error)
        return _end(stop.code, str(stop))
    with suppress(OSError):
        traceback.print_exception(error)
    return _end(Exit.BUG, "this is a bug in kvorum; please report it with the traceback above")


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
