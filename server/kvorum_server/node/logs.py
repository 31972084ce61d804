"""Configures structured logging to standard error, as text or JSON.

The ReplicaManager performs no I/O. It returns its state transitions as data
(``events.Transition``), and ``NodeCore`` logs them. Ordinary requests are not logged (see
``slow_requests.py`` for slow ones). Times are UTC in ISO 8601.

Each line is written together with its newline, so a killed process leaves no partial line for the
next process to append to.
"""

import logging
import sys

import structlog

from kvorum_server.config.options import Config

get_logger = structlog.get_logger

_ESCAPES = {
    code: f"\\x{code:02x}" for code in (*range(0x20), *range(0x7F, 0xA0)) if chr(code) not in "\t\n"
}


def _escape_control_characters(
    _logger: object, _method: str, fields: structlog.typing.EventDict
) -> structlog.typing.EventDict:
    """Escape the control characters in `fields`, such as the zero bytes in the key of a lock.

    A terminal would interpret them, and grep would treat the log as a binary file.
    """
    return {
        name: value.translate(_ESCAPES) if isinstance(value, str) else value
        for name, value in fields.items()
    }


def configure(config: Config) -> None:
    renderer: structlog.typing.Processor = (
        structlog.processors.JSONRenderer()
        if config.log_format == "json"
        else structlog.dev.ConsoleRenderer(
            colors=sys.stderr.isatty(), exception_formatter=structlog.dev.plain_traceback
        )
    )
    structlog.configure(
        processors=[
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            structlog.processors.format_exc_info,
            *([] if config.log_format == "json" else [_escape_control_characters]),
            renderer,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(
            logging.getLevelNamesMapping()[config.log_level.upper()]
        ),
        logger_factory=structlog.WriteLoggerFactory(sys.stderr),
        cache_logger_on_first_use=True,
    )
