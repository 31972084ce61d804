"""The rule that an error names."""

import pytest

from kvorum_proto import command_pb2 as wire
from kvorum_proto.net.tls import TLS_REQUIRED
from kvorum_proto.wire.rules import (
    DUPLICATE_KEY,
    PASSWORD_MUST_MATCH,
    PASSWORD_NEEDS_TLS,
    login_rule_of,
    rule_of,
)
from kvorum_server.clients.logins import LoginRejected, check_encrypted
from kvorum_server.kv.features import features_at
from kvorum_server.kv.rejection import duplicate_key
from kvorum_server.transport.remote_caller import RemoteCaller


def test_field_takes_precedence_over_the_message():
    error = wire.Error(code=wire.LIMIT_EXCEEDED, message="value_bytes_max", rule="key_bytes_max")
    assert rule_of(error) == "key_bytes_max"


def test_message_of_another_error_names_no_rule():
    assert not rule_of(wire.Error(code=wire.KEY_NOT_FOUND, message="no key 'value_bytes_max'"))


def test_full_disk_names_no_rule():
    assert not rule_of(wire.Error(code=wire.DISK_FULL, message="the disk of the leader is full"))


def test_wrong_password_differs_from_other_errors_of_its_status():
    released = "no user of this name has this password"
    assert login_rule_of("UNAUTHENTICATED", released) == PASSWORD_MUST_MATCH
    assert not login_rule_of("UNAUTHENTICATED", TLS_REQUIRED)


def test_unencrypted_password_differs_from_disabled_auth():
    with pytest.raises(LoginRejected) as rejected:
        check_encrypted(RemoteCaller("192.0.2.1:5000"))
    status = rejected.value.status.name
    assert login_rule_of(status, str(rejected.value)) == PASSWORD_NEEDS_TLS
    assert not login_rule_of(status, "auth is not enabled in this cluster: no login is needed")


def test_stored_result_has_the_field_from_level_6():
    stored = [duplicate_key().stored_result(features_at(level)) for level in (5, 6)]
    old, new = (wire.Result.FromString(result).error for result in stored)
    assert (old.rule, new.rule) == ("", DUPLICATE_KEY)
    assert rule_of(old) == DUPLICATE_KEY
