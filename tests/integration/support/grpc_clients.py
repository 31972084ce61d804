"""Three independent gRPC implementations behind one interface: grpcio, grpcurl and grpc-js.

grpcurl is built on grpc-go and reads the schema through reflection. Tests are skipped if it is not
installed.
"""

import contextlib
import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

import grpc
import pytest
from google.protobuf import json_format
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from tests.integration.support.node_js import install_script
from tests.kit.cluster import WAIT_TIMEOUT_SECONDS
from tests.kit.store_stub import STORE, method_of

PROTO_DIRECTORY = Path(__file__).resolve().parents[3] / "proto"


@dataclass
class Outcome:
    """The responses of a call, and how it ended. ``status`` is a name such as ``NOT_FOUND``."""

    messages: list[Any] = field(default_factory=list)
    status: str = "OK"
    details: str = ""
    trailers: dict[str, str] = field(default_factory=dict)


class GrpcClient(Protocol):
    """A client of ``kvorum.v1.Store``."""

    def call(
        self, address: str, request: Message, *, cancel_after: int = 0, gzip: bool = False
    ) -> Outcome:
        """Make a call. If `cancel_after` is set, cancel it after that number of responses."""
        ...


def _response_of(request: Message, fields: Any) -> Message:
    return json_format.ParseDict(fields, GetMessageClass(method_of(request).output_type)())


def _status_name(number: int) -> str:
    return next(code.name for code in grpc.StatusCode if code.value[0] == number)


class Grpcio:
    """The C implementation, through its Python binding. It keeps one connection per address."""

    def __init__(self, resources: contextlib.ExitStack) -> None:
        self._resources = resources
        self._channels: dict[str, grpc.Channel] = {}

    def call(
        self, address: str, request: Message, *, cancel_after: int = 0, gzip: bool = False
    ) -> Outcome:
        """Send `request` with grpcio. Cancel after `cancel_after` responses, unless that is 0."""
        if address not in self._channels:
            self._channels[address] = self._resources.enter_context(grpc.insecure_channel(address))
        method, outcome = method_of(request), Outcome()
        parse = GetMessageClass(method.output_type).FromString
        stub = self._channels[address].unary_stream(
            f"/{STORE.full_name}/{method.name}", None, parse
        )
        call = stub(
            request.SerializeToString(),
            timeout=WAIT_TIMEOUT_SECONDS,
            compression=grpc.Compression.Gzip if gzip else None,
        )
        with contextlib.suppress(grpc.RpcError):
            for message in call:
                outcome.messages.append(message)
                if len(outcome.messages) == cancel_after:
                    call.cancel()
        outcome.status, outcome.details = call.code().name, call.details()
        outcome.trailers = {name: str(value) for name, value in call.trailing_metadata() or ()}
        return outcome


def need_grpcurl() -> None:
    """Skip the calling test if grpcurl is not installed."""
    if shutil.which("grpcurl") is None:
        pytest.skip("grpcurl is not installed: micromamba install -c conda-forge grpcurl")


class Grpcurl:
    """The grpcurl program, with the connection options `flags`. It cannot compress requests."""

    def __init__(self, *flags: str) -> None:
        need_grpcurl()
        self._flags = flags or ("-plaintext",)

    def call(
        self, address: str, request: Message, *, cancel_after: int = 0, gzip: bool = False
    ) -> Outcome:
        """Send `request` with grpcurl. Cancel after `cancel_after` responses, unless that is 0.

        Cancelling terminates the grpcurl process, as Ctrl-C would.
        """
        assert not gzip
        command = ["grpcurl", *self._flags, "-v", "-max-time", str(WAIT_TIMEOUT_SECONDS), "-d", "@"]
        command += [address, f"{STORE.full_name}/{method_of(request).name}"]
        outcome, pipe = Outcome(), subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as process:
            assert process.stdin and process.stdout and process.stderr  # noqa: PT018
            process.stdin.write(json_format.MessageToJson(request))
            process.stdin.close()
            text = ""
            for line in process.stdout:
                text = "" if line == "Response contents:\n" else text + line
                if line in ("}\n", "{}\n") and text.startswith("{"):
                    outcome.messages.append(_response_of(request, json.loads(text)))
                    if len(outcome.messages) == cancel_after:
                        process.terminate()
                        return Outcome(outcome.messages, "CANCELLED")
            errors = process.stderr.read()
        trailers = text.partition("Response trailers received:\n")[2]
        outcome.trailers = dict(re.findall(r"^([a-z-]+): (.*)$", trailers, re.MULTILINE))
        if process.returncode:
            assert process.returncode > 64, errors  # grpcurl adds 64 to the status code
            outcome.status = _status_name(process.returncode - 64)
            outcome.details = errors.partition("Message: ")[2].removesuffix("\n")
        return outcome


GRPC_JS_SCRIPT = """
const grpc = require("@grpc/grpc-js");
const { loadSync } = require("@grpc/proto-loader");

const options = { includeDirs: [process.argv[2]], longs: String, enums: String, bytes: String };
const files = loadSync("kvorum_proto/store.proto", options);
const { Store } = grpc.loadPackageDefinition(files).kvorum.v1;
const stubs = {};

require("node:readline").createInterface({ input: process.stdin }).on("line", (line) => {
  const { address, method, request, cancelAfter, gzip, seconds } = JSON.parse(line);
  const stub = (stubs[[address, gzip]] ??= new Store(address, grpc.credentials.createInsecure(), {
    "grpc.default_compression_algorithm": grpc.compressionAlgorithms[gzip ? "gzip" : "identity"],
  }));
  const messages = [];
  const limits = { deadline: Date.now() + 1000 * seconds };
  const report = ({ code, details, metadata }) =>
    console.log(JSON.stringify({ messages, code, details, trailers: metadata.getMap() }));
  if (!Store.service[method].responseStream) {
    stub[method](request, limits, (error, one) => error || messages.push(one)).on("status", report);
    return;
  }
  const call = stub[method](request, limits);
  call.on("data", (one) => messages.push(one) === cancelAfter && call.cancel());
  call.on("error", () => {});
  call.on("status", (status) => setImmediate(report, status));
});
"""


class GrpcJs:
    """A Node.js process with ``@grpc/grpc-js``, which makes one call per line of its input."""

    def __init__(self, resources: contextlib.ExitStack, directory: Path) -> None:
        command = ("node", install_script(GRPC_JS_SCRIPT, directory), PROTO_DIRECTORY)
        self._process = resources.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        )
        resources.callback(self._process.terminate)

    def call(
        self, address: str, request: Message, *, cancel_after: int = 0, gzip: bool = False
    ) -> Outcome:
        """Send `request` with Node.js. Cancel after `cancel_after` responses, unless that is 0."""
        order = {
            "address": address,
            "method": method_of(request).name,
            "request": json_format.MessageToDict(request),
            "cancelAfter": cancel_after,
            "gzip": gzip,
            "seconds": WAIT_TIMEOUT_SECONDS,
        }
        print(json.dumps(order), file=self._process.stdin, flush=True)
        assert self._process.stdout is not None
        result = json.loads(self._process.stdout.readline())
        messages = [_response_of(request, fields) for fields in result["messages"]]
        return Outcome(
            messages, _status_name(result["code"]), result["details"], result["trailers"]
        )


@contextlib.contextmanager
def grpc_client(name: str, directory: Path) -> Iterator[GrpcClient]:
    """Yield the client ``grpcio``, ``grpcurl`` or ``grpc-js``, which may use `directory`."""
    with contextlib.ExitStack() as resources:
        if name == "grpc-js":
            yield GrpcJs(resources, directory)
        else:
            yield Grpcurl() if name == "grpcurl" else Grpcio(resources)
