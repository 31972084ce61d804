"""The ``kvorum`` command-line tool.

The CLI reaches a cluster through the SDK; only ``mirror`` also uses etcd's API. The CLI starts
nodes as subprocesses and never imports the server. Start reading at ``exits`` (exit codes),
``settings`` (global options), ``calls`` and ``views.output`` (formatting), then ``commands``.
``main`` is the entry point.

A user error or an unreachable cluster produces one line on standard error and a documented exit
code, never a traceback. Each subcommand's module is imported on first use. ``certificates`` and
``local.credentials`` need the extra ``cert``, so they are imported inside functions.
"""

import sys
from importlib.util import find_spec, module_from_spec


def _defer_library() -> None:
    """Register the package ``kvorum``, but run its ``__init__`` only when a public name is needed.

    That file imports the whole library, which takes longer than everything else in ``--help`` or
    ``kvorum get``. They use only a few private modules (see ``internals``). The library does not do
    this itself, because a late import is not safe in an application with threads and forks.
    `importlib.util.LazyLoader` would load the package as soon as one of its modules is imported.
    """
    spec = find_spec("kvorum")
    if spec is None or spec.loader is None:
        raise ModuleNotFoundError("No module named 'kvorum'", name="kvorum")
    loader = spec.loader
    package = sys.modules["kvorum"] = module_from_spec(spec)

    def load(name: str) -> object:
        loader.exec_module(package)
        del package.__getattr__
        return getattr(package, name)

    vars(package)["__getattr__"] = load


if "kvorum" not in sys.modules:
    _defer_library()
