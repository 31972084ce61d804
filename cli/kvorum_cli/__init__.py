"""The ``kvorum`` command-line tool.

The CLI reaches a cluster through the SDK; only ``mirror`` also uses etcd's API. The CLI starts
nodes as subprocesses and never imports the server. Start reading at ``exits`` (exit codes),
``settings`` (global options) and ``views.output`` (formatting), then ``commands``. ``main`` is the
entry point.

A user error or an unreachable cluster produces one line on standard error and a documented exit
code, never a traceback. Each subcommand's module is imported on first use. ``certificates`` and
``local.credentials`` need the server extra, so they are imported inside functions.
"""
