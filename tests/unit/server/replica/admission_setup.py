"""Takes commands through the checks of admission, without a replica."""

from kvorum_proto.levels import FEATURE_LEVEL
from kvorum_server.config.options import Config
from kvorum_server.events import Proposed
from kvorum_server.replica.admission.checks import check_commands, mark_yielding
from kvorum_server.replica.admission.parsing import parse
from kvorum_server.replica.batching import Admitted
from kvorum_server.state_machine import StateMachine
from tests.unit.server.multigroup.manager_setup import CLIENT, GROUP


def admit(
    commands: bytes,
    ids: tuple[int, ...],
    machine: StateMachine,
    disk_full_reason: str | None,
    *,
    log_time: int = 0,
    is_quota_only: bool = False,
    level=FEATURE_LEVEL,
) -> Admitted:
    parsed = parse(Proposed(CLIENT, GROUP, ids, commands), Config(), None)
    mark_yielding(parsed, machine, log_time)
    check_commands(parsed, machine, level, disk_full_reason, is_quota_only=is_quota_only)
    return parsed.admitted()
