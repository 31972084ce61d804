"""Parsing and encoding the JSON of etcd's gateway."""

import contextlib
import json
import random
from collections.abc import MutableSequence

import pytest
from google.protobuf import json_format, message_factory
from google.protobuf.descriptor import FieldDescriptor
from hypothesis import given
from hypothesis import strategies as st

from kvorum_proto import etcd_pb2 as pb
from kvorum_server.api.backend.statuses import REQUEST_TOO_LARGE
from kvorum_server.api.etcd.errors import EtcdError
from kvorum_server.api.etcd.json_messages import (
    TOKENS_MAX,
    ObjectSplitter,
    encode_response,
    parse_request,
)

TEXTS = st.text('{}[]",\\ é\n', max_size=6)
FIELDS = st.sampled_from(
    [
        field.name
        for kind in (pb.TxnRequest, pb.Compare, pb.RequestOp, pb.RangeRequest, pb.PutRequest)
        for field in kind.DESCRIPTOR.fields
    ]
)
SCALARS = st.none() | st.booleans() | st.integers() | st.floats()
STRINGS = st.sampled_from(["YQ==", "MOD", "1", "1e999", "\ud800", ""])


def objects(keys, leaves):
    values = st.recursive(
        leaves, lambda one: st.lists(one, max_size=2) | st.dictionaries(keys, one), max_leaves=8
    )
    return st.dictionaries(keys, values, max_size=4)


def split(data: bytes, step: int, bytes_max: int = 1 << 20) -> list[bytes]:
    splitter, found = ObjectSplitter(bytes_max), []
    for start in range(0, len(data), step):
        splitter.feed(data[start : start + step])
        found += iter(splitter.take, None)
    return found


@given(
    st.lists(objects(TEXTS, TEXTS | st.integers()), max_size=3),
    st.sampled_from([b"", b"\n", b" \r\n\t"]),
    st.integers(1, 40),
)
def test_splitter_finds_every_object_however_the_stream_is_cut(documents, separator, step):
    texts = [json.dumps(one, ensure_ascii=False).encode() for one in documents]
    assert split(separator + separator.join(texts), step) == texts


@given(st.text('{}[]",:\\ 1', max_size=30), st.integers(1, 5))
def test_splitter_agrees_with_the_json_module_on_arbitrary_text(text, step):
    text, expected, found = "{" + text, None, None
    with contextlib.suppress(ValueError):
        expected = json.JSONDecoder().raw_decode(text)[0]
    splitter = ObjectSplitter(100)
    for start in range(0, len(text), step):
        splitter.feed(text[start : start + step].encode())
        if (first := splitter.take()) is not None:
            with contextlib.suppress(ValueError):
                found = json.loads(first)
            break
    assert found == expected


@pytest.mark.parametrize(
    "text", [b'{"key":"' + b"A" * 200_000, b'{"compare":[' + b"{}," * TOKENS_MAX], ids=len
)
def test_splitter_rejects_a_large_object_before_its_end(text):
    with pytest.raises(EtcdError, match=REQUEST_TOO_LARGE.message):
        split(text, 1 << 16, bytes_max=150_000)


@given(objects(FIELDS, SCALARS | STRINGS), st.sampled_from([pb.TxnRequest, pb.Compare]))
def test_any_document_is_parsed_or_rejected_as_invalid(document, kind):
    try:
        outcome = parse_request(kind, json.dumps(document).encode()).DESCRIPTOR.name
    except EtcdError as error:
        outcome = error.failure.status.name
    assert outcome in (kind.__name__, "INVALID_ARGUMENT")


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (b'{"compare":[{"key":"my-key"}]}', "'key' must be a string in standard base64"),
        (b'{"compare":[{"result":"EQUALS"}]}', "EQUALS"),
        (b'{"compare":[7]}', "expected an object for Compare"),
        (b'{"compare":"\xff"}', "utf-8"),
        (b'{"compare":' + b"[" * 100_000 + b"}", "nested too deeply"),
    ],
    ids=range(5),
)
def test_invalid_request_is_rejected_with_its_reason(text, reason):
    with pytest.raises(EtcdError, match=reason):
        parse_request(pb.TxnRequest, text)


def test_request_accepts_both_forms_of_names_numbers_and_enums():
    text = rb"""{"key": "Y\nQ==", "rangeEnd": "\/w==", "limit": "3", "revision": 4, "new": [1],
        "sort_order": "DESCEND", "sort_target": 2, "keys_only": null}"""
    assert parse_request(pb.RangeRequest, text) == pb.RangeRequest(
        key=b"a", range_end=b"\xff", limit=3, revision=4, sort_order=2, sort_target=2
    )


def message_types(descriptors):
    for descriptor in descriptors:
        yield descriptor
        yield from message_types(descriptor.nested_types)


def random_scalar(field, chance):
    if field.enum_type is not None:
        return chance.choice([*field.enum_type.values_by_number, 99])
    return chance.choice(
        {
            FieldDescriptor.TYPE_BOOL: [False, True],
            FieldDescriptor.TYPE_INT32: [0, -1, 2**31 - 1],
            FieldDescriptor.TYPE_UINT32: [0, 1, 2**32 - 1],
            FieldDescriptor.TYPE_INT64: [0, 1, -(2**63), 2**63 - 1],
            FieldDescriptor.TYPE_UINT64: [0, 1, 2**64 - 1],
            FieldDescriptor.TYPE_STRING: ["", "a", '"\\\n\0', "é\u2028\U0001f600"],
            FieldDescriptor.TYPE_BYTES: [chance.randbytes(size) for size in (0, 1, 2, 3, 9000)],
        }[field.type]
    )


def fill_randomly(message, chance, depth):
    message.SetInParent()
    for field in message.DESCRIPTOR.fields:
        if chance.random() < 0.3 or not depth:
            continue
        value = getattr(message, field.name)
        if isinstance(value, MutableSequence):
            for _ in range(chance.randint(0, 3)):
                if field.message_type is None:
                    value.append(random_scalar(field, chance))
                else:
                    fill_randomly(value.add(), chance, depth - 1)
        elif field.message_type is None:
            setattr(message, field.name, random_scalar(field, chance))
        else:
            fill_randomly(value, chance, depth - 1)


@pytest.mark.parametrize("seed", range(20))
def test_json_of_every_message_type_equals_that_of_protobuf(seed):
    chance = random.Random(seed)
    for descriptor in message_types(pb.DESCRIPTOR.message_types_by_name.values()):
        message = message_factory.GetMessageClass(descriptor)()
        fill_randomly(message, chance, depth=5)
        document = json_format.MessageToDict(message, preserving_proto_field_name=True)
        assert "".join(encode_response(message)) == json.dumps(document, separators=(",", ":"))


def test_large_response_is_encoded_in_small_parts():
    response = pb.TxnResponse(header=pb.ResponseHeader(revision=2**60), succeeded=True)
    kvs = [pb.KeyValue(key=b"%d" % number, version=1) for number in range(2000)]
    response.responses.add(response_range=pb.RangeResponse(kvs=kvs, count=2000))
    response.responses.add().response_put.prev_kv.value = bytes(9000)
    parts = list(encode_response(response))
    assert max(map(len, parts)) < 13_000
    expected = json_format.MessageToDict(response, preserving_proto_field_name=True)
    assert json.loads("".join(parts)) == expected
