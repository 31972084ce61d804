"""A fork server that starts nodes and CLI commands without the cost of imports.

Imports take most of the CPU time at startup. A forked process has its own ID, arguments and
environment, but its parent is the fork server, so its exit code must be requested from there.
"""

import ctypes
import gc
import json
import os
import select
import signal
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Self

SERVER, KVORUM = "kvorum_server.__main__", "kvorum_cli.main"
NODE_MODULES = (SERVER, "kvorum_server.node", "kvorum_server.node.node", "uvloop")
CLI_MODULES = (KVORUM, "kvorum", "kvorum_cli.commands.cluster", "kvorum_cli.commands.member")
WAIT_TIMEOUT_SECONDS = 90.0
SYS_PIDFD_OPEN = 434
NODE_PYTHON = os.environ.get("NODE_PYTHON", sys.executable)
"""The interpreter of nodes. ``make newest`` sets it, because its own cannot run the server."""


def node_path(modules: Path | None) -> str:
    """Return the PYTHONPATH of a node, which starts with `modules` to run another release.

    It omits this interpreter's libraries, because NODE_PYTHON has its own.
    """
    sources = [path for path in sys.path if "/lib/python3" not in path]
    return os.pathsep.join([str(modules), *sources] if modules else sources)


class Forked:
    """A forked process, with the subset of ``subprocess.Popen`` that tests use."""

    def __init__(self, fork_server: ForkServer, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None
        self._server = fork_server
        # Portable builds of Python, such as conda's, lack os.pidfd_open.
        self._descriptor = ctypes.CDLL(None, use_errno=True).syscall(SYS_PIDFD_OPEN, pid, 0)
        if self._descriptor < 0:
            raise OSError(ctypes.get_errno(), f"pidfd_open failed for process {pid}")
        self._end = select.poll()
        self._end.register(self._descriptor)

    def __del__(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)

    def poll(self, timeout: float = 0.0) -> int | None:
        """Return the exit code, or None if the process is still running after `timeout`."""
        if self.returncode is None and self._end.poll(timeout * 1000):
            self.returncode = self._server.code_of(self)
        return self.returncode

    def wait(self, timeout: float) -> int:
        """Wait for the process to exit and return its exit code."""
        if self.poll(timeout) is None:
            raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
        assert self.returncode is not None
        return self.returncode

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal, unless the process has exited."""
        if self.poll() is None:
            os.kill(self.pid, number)


class ForkServer:
    """The process that holds the imports. Its children are killed when the tests end.

    With `process_group` 0, it and its children do not receive Ctrl-C from the terminal.
    `modules` is the directory of an earlier release to run instead of the current code.
    """

    def __init__(self, process_group: int | None = None, modules: Path | None = None) -> None:
        self._process_group = process_group
        self._modules = modules
        self._releases: dict[Path, ForkServer] = {}
        self._resources = ExitStack()

    def __enter__(self) -> Self:
        imports = NODE_MODULES if self._modules else NODE_MODULES + CLI_MODULES
        environment = {"PYTHONPATH": node_path(self._modules), "GRPC_VERBOSITY": "NONE"}
        self._lock = threading.Lock()
        self._process = subprocess.Popen(
            [NODE_PYTHON, "-m", "tests.kit.fork_server", *imports],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=os.environ | environment,
            process_group=self._process_group,
        )
        return self

    def __exit__(self, *_: object) -> None:
        self._resources.close()
        self._process.communicate()

    def of_release(self, modules: Path | None) -> ForkServer:
        """Return the fork server of the release in `modules`, or this one for None."""
        if modules is None:
            return self
        if modules not in self._releases:
            server = ForkServer(self._process_group, modules)
            self._releases[modules] = self._resources.enter_context(server)
        return self._releases[modules]

    def start(
        self,
        program: str,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        *,
        output: Path,
        errors: Path | None = None,
    ) -> Forked:
        """Start SERVER or KVORUM, appending its output to the files `output` and `errors`."""
        request = [program, arguments, environment, str(output), str(errors or output)]
        with self._lock:
            return Forked(self, self._request(request))

    def run(
        self, program: str, *arguments: str, **variables: str
    ) -> subprocess.CompletedProcess[str]:
        """Run SERVER or KVORUM to completion."""
        with TemporaryDirectory() as directory:
            output, errors = Path(directory, "output"), Path(directory, "errors")
            environment = os.environ | variables
            process = self.start(program, arguments, environment, output=output, errors=errors)
            code = process.wait(WAIT_TIMEOUT_SECONDS)
            return subprocess.CompletedProcess(
                arguments, code, output.read_text(), errors.read_text()
            )

    def code_of(self, ended: Forked) -> int:
        """Return the exit code of a process that has exited."""
        with self._lock:
            return self._request(ended.pid) if ended.returncode is None else ended.returncode

    def _request(self, request: object) -> int:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(json.dumps(request) + "\n")
        self._process.stdin.flush()
        return int(self._process.stdout.readline())


def serve() -> str:
    """Serve requests. Return only in a forked child, with the name of the module to run."""
    children: set[int] = set()
    for line in sys.stdin:
        request = json.loads(line)
        if isinstance(request, int):
            children.remove(request)
            answer = os.waitstatus_to_exitcode(os.waitpid(request, 0)[1])
        elif answer := os.fork():
            children.add(answer)
        else:
            program, *more = request
            set_up_child(*more)
            return str(program)
        print(answer, flush=True)
    for child in children:
        os.kill(child, signal.SIGKILL)
    sys.exit()


def set_up_child(
    arguments: list[str], environment: dict[str, str], output: str, errors: str
) -> None:
    """Set up the standard streams, arguments and environment of a forked child."""
    empty_stdin, writer = os.pipe()
    os.close(writer)
    files = [os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND) for path in (output, errors)]
    for number, descriptor in enumerate((empty_stdin, *files)):
        os.dup2(descriptor, number)
        os.close(descriptor)
    sys.argv[1:] = arguments
    os.environ.clear()
    os.environ.update(environment)


if __name__ == "__main__":
    for module in sys.argv[1:]:
        with suppress(ModuleNotFoundError):  # release 0.1.0 has no `node.node`
            import_module(module)
    # Otherwise each child's garbage collections would scan, and thereby copy, all modules.
    gc.collect()
    gc.freeze()
    import_module(serve()).main()
