"""Following the hint for an option of etcd preserves the meaning of that option."""

import pytest

from kvorum_server.config.etcd_hints import etcd_hint


@pytest.mark.parametrize(
    ("name", "value", "parts"),
    [
        ("auth-token-ttl", "300", ["token_lifetime_ms=600s"]),
        ("listen-metrics-urls", "http://a:1", ["http_listen", "use /readyz for /health"]),
        (
            "auto-compaction-retention",
            "0",
            ["history_age_ms=0 and history_revisions_max=0", "undo"],
        ),
        ("auto-compaction-retention", "8", ["history_age_ms=8h", "unless you set undo_age_ms"]),
        ("auto-compaction-retention", "30m", ["history_age_ms;", "unless you set undo_age_ms"]),
    ],
)
def test_hint_names_the_equivalent_values(name: str, value: str, parts: list[str]) -> None:
    hint = etcd_hint(name, value, str)
    assert [part for part in parts if part in hint] == parts
