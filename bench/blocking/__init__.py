"""Workloads for blocking clients, on kvorum and on the systems that it is compared with.

Each system has a class with one method per workload. One instance runs in each worker process, and
worker 0 creates the data. A baseline's module also starts its servers. It imports its client
library inside functions, because only ``.venv-bench`` has these libraries.
"""
