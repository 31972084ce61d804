"""The rule that an error names."""

from kvorum_proto import command_pb2 as wire
from kvorum_proto.wire.rules import DUPLICATE_KEY, rule_of
from kvorum_server.kv.rejection import duplicate_key


def test_field_takes_precedence_over_the_message():
    error = wire.Error(code=wire.LIMIT_EXCEEDED, message="value_bytes_max", rule="key_bytes_max")
    assert rule_of(error) == "key_bytes_max"


def test_message_of_another_error_names_no_rule():
    assert not rule_of(wire.Error(code=wire.KEY_NOT_FOUND, message="no key 'value_bytes_max'"))


def test_stored_result_has_the_field_from_level_6():
    old, new = (wire.Result.FromString(duplicate_key().stored_result(n)).error for n in (5, 6))
    assert (old.rule, new.rule) == ("", DUPLICATE_KEY)
    assert rule_of(old) == DUPLICATE_KEY
