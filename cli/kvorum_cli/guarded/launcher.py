"""A placeholder process that execs the command once the lock is acquired.

``kvorum lock`` starts this process and then its watchdog before it acquires the lock, so the
command never runs unsupervised. The launcher waits for the command's environment variables on a
pipe. If the pipe closes without them, the launcher exits without running the command.

Run as a script by an isolated interpreter: ``launcher DESCRIPTOR PATH COMMAND...``.
"""

import errno
import json
import os
import signal
import sys

CANNOT_RUN = 126


def wait(pipe: int) -> dict[str, str] | None:
    """Return the environment variables from `pipe`, or None if the command must not run."""
    with open(pipe, "rb") as file:
        text = file.read()
    return json.loads(text) if text else None


def is_cli_in_foreground() -> bool:
    try:
        with open(os.ctermid(), "rb", buffering=0) as terminal:
            return os.tcgetpgrp(terminal.fileno()) == os.getpgid(os.getppid())
    except OSError:  # no controlling terminal
        return False


def exec_command(path: str, command: list[str]) -> None:
    """Replace this process with the executable at `path`. `command` includes the program name."""
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # undo Python's SIG_IGN for the program
        signal.signal(number, signal.SIG_DFL)
    # An interactive Bash ignores SIGTTIN in `$(...)`. The command requests the terminal with that
    # signal, and its reads would fail without it.
    if signal.getsignal(signal.SIGTTIN) == signal.SIG_IGN and is_cli_in_foreground():
        signal.signal(signal.SIGTTIN, signal.SIG_DFL)
    try:
        os.execv(path, command)
    except OSError as error:
        if error.errno != errno.ENOEXEC:
            raise
        os.execv("/bin/sh", ["sh", path, *command[1:]])  # a script without a shebang line


if __name__ == "__main__":
    variables = wait(int(sys.argv[1]))
    if variables is not None:
        os.environ.update(variables)
        try:
            exec_command(sys.argv[2], sys.argv[3:])
        except OSError as failure:
            sys.stderr.write(f"kvorum: cannot run {sys.argv[2]}: {failure.strerror}\n")
            sys.exit(CANNOT_RUN)
