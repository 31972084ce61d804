"""A scenario of requests that are repeated through other nodes and from other processes.

Each step of a client sends an increment with a new or previously used request ID. Each request must
be applied once, and all its responses must be equal.
"""

import asyncio

from kvorum._client import AsyncClient
from kvorum._core.results import Decoder
from kvorum._errors import Busy
from kvorum_proto.command_pb2 import CommandBatch
from tests.simulator.checks.checkers import require
from tests.simulator.checks.translation import request_of
from tests.simulator.clients.process import Process
from tests.simulator.scenarios.run import ScenarioRun

RESPONSE_DECODER: Decoder[tuple[int, int]] = Decoder(
    "increment", lambda result: (result.increment.revision, result.increment.value)
)
KEYS = 4


class Repeating:
    """A scenario that resends increments with the same request ID; each must be applied once."""

    def __init__(self, run: ScenarioRun) -> None:
        self._generator = run.generator
        self._responses: list[tuple[int, int] | None] = []
        """The response to each request, or None if none has been received."""

    async def act(self, kv: AsyncClient, process: Process) -> None:
        """Send a new request or repeat an earlier one."""
        if not self._responses or self._generator.random() < 0.5:
            self._responses.append(None)
            await self._send(kv, len(self._responses) - 1)
        else:
            await self._send(kv, self._generator.randrange(len(self._responses)))

    async def _send(self, kv: AsyncClient, number: int) -> None:
        key = b"count/%d" % (number % KEYS)
        batch = CommandBatch()
        submission = batch.submissions.add()
        submission.increment.key, submission.increment.by = key, 1
        submission.request.CopyFrom(request_of(0, number))
        caller = kv._caller
        route = caller.route(await caller.table("increment", None), key)
        response = await caller.finish(
            caller.start_idempotent(route, batch, RESPONSE_DECODER, None)
        )
        known = self._responses[number]
        require(
            known in (None, response),
            f"request {number} got different responses: first {known}, then {response}",
        )
        self._responses[number] = response

    async def _complete(self, kv: AsyncClient, number: int) -> None:
        try:
            await self._send(kv, number)
        except Busy as error:
            # Some runs have space for only a few dozen IDs. A rejected request must not count.
            if "request_ids_bytes_max" not in str(error):
                raise

    async def check(self, kv: AsyncClient) -> None:
        """Complete the unanswered requests and check that each successful one counted once."""
        unanswered = [number for number, known in enumerate(self._responses) if known is None]
        await asyncio.gather(*(self._complete(kv, number) for number in unanswered))
        for key in range(KEYS):
            item = await kv.get(f"count/{key}")
            value = 0 if item is None else int(item.value)
            count = sum(response is not None for response in self._responses[key::KEYS])
            require(value == count, f"{count} requests succeeded, but the counter is {value}")
