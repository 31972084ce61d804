"""The benchmarks. Run ``python -m bench --help`` for a list."""

# Load the library before kvorum_cli defers it, which a --baseline of 0.8.0 does not support.
import kvorum  # noqa: F401
