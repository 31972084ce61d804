"""The REST API: keys as URLs under ``/v1/kv``, and watches as server-sent events."""
