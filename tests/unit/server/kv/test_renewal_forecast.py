"""Renewals that wait behind a sweep get their final result early."""

import dataclasses
import random

import pytest

from kvorum_proto.command_pb2 import Result, Submission
from kvorum_server.kv.sessions.generated_ids import first_lease_id
from kvorum_server.kv.sessions.renewal_forecast import RenewalForecast
from tests.unit.server.kv.kv_harness import Harness
from tests.unit.server.multigroup.manager_setup import CONFIG, alone, put


def random_command(generator, leases):
    lease = generator.choice(leases)
    revoke, renew = {"lease_revoke": {"lease": lease}}, {"lease_keep_alive": {"leases": [lease]}}
    choices = [
        revoke,
        {"txn": {"success": [{"txn": {"success": [revoke]}}]}},
        {"lease_grant": {"lease": lease, "ttl_ms": 7000}},
        {"delete": {"key": b"private"}},
        {"lease_grant": {"ttl_ms": 7000}},
        {"put": {"key": b"other", "ttl_ms": 7000}},
        renew | {"session": 99, "sequence": 1},
        *[{"lease_expire": {"leases": leases}}] * 3,
        *[renew] * 20,
    ]
    return Submission(principal=generator.choice((0, 0, 1, 2)), **generator.choice(choices))


@pytest.mark.parametrize("seed", range(3))
def test_predicted_result_equals_applied_result(seed):
    generator, predicted = random.Random(seed), 0
    for _ in range(30):
        waiting, applying = Harness(), Harness()
        for harness in (waiting, applying):
            for user in range(3):
                grant = {"lease": user + 1, "ttl_ms": 2000}
                harness.do(Submission(principal=user, lease_grant=grant))
            harness.do(Submission(put={"key": b"private", "ttl_ms": 2000}))
        forecast: RenewalForecast = waiting.machine.forecast()
        applying.seed = generator.choice((0, generator.getrandbits(52)))
        generated = [first_lease_id(index, 0, applying.seed) for index in (5, 6)]
        leases = [*waiting.machine._leases._leases, 9, *generated]
        for stamp in range(500, 8000, 500):
            commands = [random_command(generator, leases) for _ in range(3)]
            results = applying.apply(*commands, stamp=stamp)
            forecasts = forecast.add_entry(stamp, applying.seed, commands)
            for early, result in zip(forecasts, results, strict=True):
                assert not early or Result.FromString(early) == result
                predicted += bool(early)
    assert predicted > 100


def test_leader_confirms_committed_renewals_during_sweep_once():
    config = dataclasses.replace(
        CONFIG, range_keys_max=2, apply_commands_max=2, entry_commands_max=2
    )
    machine = alone(config)
    machine.propose(*[Submission(lease_grant={"lease": one, "ttl_ms": 2000}) for one in (7, 8)])
    machine.propose(*[put(b"k%d" % number) for number in range(190)])
    machine.settle()
    machine.propose(Submission(delete_range={"key": b"k", "range_end": b"l", "atomic": True}))
    machine.sync()
    machine.propose(Submission(lease_revoke={"lease": 8}))
    machine.sync()
    (revoked,) = machine.propose(Submission(lease_keep_alive={"leases": [8]}), urgent=True)
    machine.sync()
    for _ in range(4):
        machine.now += 1000
        renewals = [Submission(lease_keep_alive={"leases": one}) for one in ([8], [7, 9])]
        waiting, renewed = machine.propose(*renewals, urgent=True)
        machine.turn()
        assert renewed not in machine.answers
        machine.sync()
        assert machine.answers.pop(renewed).lease_keep_alive.ttl_ms == [2000, 0]
    assert machine.replica.machine.unfinished
    assert revoked not in machine.answers
    machine.tick(2)
    assert machine.answers[revoked].lease_keep_alive.ttl_ms == [0]
    assert machine.answers[waiting].lease_keep_alive.ttl_ms == [0]
    assert renewed not in machine.answers
