"""Configures structured logging to standard error, as coloured text or JSON.

The ReplicaManager returns its state transitions as data (``events.Transition``), and the shell logs
them. Nothing is logged per request. Times are UTC in ISO 8601. Each line is written together with
its newline, so a killed process leaves no partial line for the next process to append to.
"""

import logging
import sys

import structlog

from kvorum_server.config import Config

get_logger = structlog.get_logger


def configure(config: Config) -> None:
    """Set the log format and level for the whole process."""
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
            renderer,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(
            logging.getLevelNamesMapping()[config.log_level.upper()]
        ),
        logger_factory=structlog.WriteLoggerFactory(sys.stderr),
        cache_logger_on_first_use=True,
    )
