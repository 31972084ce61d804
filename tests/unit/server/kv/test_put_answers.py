"""The fast encoding of put results matches protobuf for any sequence of revisions."""

from hypothesis import given
from hypothesis import strategies as st

from kvorum_proto.command_pb2 import PutResult, Result
from kvorum_server.kv.put_answers import PutAnswers
from kvorum_server.kv.rows import REVISION_MAX

REVISIONS = st.one_of(st.integers(1, 1000), st.integers(1, REVISION_MAX))


@given(st.lists(REVISIONS, max_size=20), st.integers(0, 300))
def test_put_result_matches_protobuf_encoding(revisions: list[int], following: int) -> None:
    answers = PutAnswers()
    for first in revisions:
        for revision in (first, min(first + following, REVISION_MAX)):
            expected = Result(put=PutResult(revision=revision)).SerializeToString()
            assert answers.encode(revision) == expected
