"""Hints for the options of etcd, whose nearest name in kvorum often has another unit."""

from collections.abc import Callable, Mapping

from kvorum_server.config.options import Config

EQUIVALENTS: Mapping[str, str] = {
    "data_dir": "data",
    "initial_cluster_state": "join",
    "listen_client_urls": "listen",
    "listen_peer_urls": "listen",
    "advertise_client_urls": "advertise",
    "initial_advertise_peer_urls": "advertise",
    "listen_metrics_urls": "http_listen",
    "cert_file": "tls_certificate",
    "key_file": "tls_key",
    "trusted_ca_file": "tls_ca",
    "election_timeout": "election_ticks_min",
    "heartbeat_interval": "heartbeat_ticks",
    "auth_token_ttl": "token_lifetime_ms",
    "auto_compaction_retention": "history_age_ms",
    "quota_backend_bytes": "storage_quota_bytes",
    "max_request_bytes": "value_bytes_max",
    "max_txn_ops": "transaction_operations_max",
    "snapshot_count": "checkpoint_entries",
}


def etcd_hint(name: str, value: object, spell: Callable[[str], str]) -> str | None:
    """Return what to write instead of etcd's option `name`, or None if etcd has no such option.

    `spell` converts an option's name to the form that the user has written, such as a flag.

    >>> etcd_hint("auth-token-ttl", 300, str)  # doctest: +ELLIPSIS
    "instead of etcd's option, use token_lifetime_ms=600s; an idle token ... half of this time"
    """
    name = name.lower().replace("-", "_")
    if name in ("election_timeout_ms", "heartbeat_interval_ms"):  # in the style of kvorum's names
        name = name.removesuffix("_ms")
    if name == "initial_cluster_token":
        return "omit etcd's option, because a new cluster gets a random id"
    if name not in EQUIVALENTS:
        return None
    hint = f"instead of etcd's option, use {spell(EQUIVALENTS[name])}"
    text = str(value)
    number = int(text) if text.isdecimal() and len(text) < 10 else None
    if name in ("election_timeout", "heartbeat_interval"):
        tick_ms = Config().tick_ms
        if number is not None:
            ticks = max(1, round(number / tick_ms))
            hint += f"={ticks}"
            if name == "election_timeout":  # etcd waits for up to twice its timeout
                hint += f" and {spell('election_ticks_max')}={2 * ticks}"
        return f"{hint}; the unit is ticks, of {tick_ms} ms by default"
    if name == "auth_token_ttl" and number is not None:
        return f"{hint}={2 * number}s; an idle token stays valid for at least half of this time"
    if name == "auto_compaction_retention":
        return hint + _retention_hint(number, spell)
    if name == "listen_metrics_urls":
        return f"{hint}, with HOST:PORT instead of a URL; on that port, use /readyz for /health"
    if name == "initial_cluster_state":
        return f"{hint} for a node that joins an existing cluster, and nothing for a new cluster"
    if name == "max_request_bytes":
        return f"{hint} and {spell('request_bytes_max')}"
    return hint + (", with HOST:PORT instead of a URL" if name.endswith("_urls") else "")


def _retention_hint(number: int | None, spell: Callable[[str], str]) -> str:
    revisions_max = spell("history_revisions_max")
    if number == 0:
        return f"=0 and {revisions_max}=0, which keep all history, and so let undo reach any age"
    values = ""
    if number is not None:  # etcd's unit is hours, or revisions
        values = f"={number}h, or {revisions_max}={number} for etcd's mode 'revision'"
    return f"{values}; this also limits undo, unless you set {spell('undo_age_ms')}"
