"""One worker process: ``python -m bench.blocking.worker MODULE ENDPOINTS NUMBER``.

MODULE has a class ``Workloads``. The worker prints a line when it has connected. For each line of
input, it repeats a workload until a deadline, and prints the times as JSON.
"""

import importlib
import json
import sys
import time


def serve(module: str, endpoints: str, number: int) -> None:
    """Run workloads until the end of the input."""
    workloads = importlib.import_module(module).Workloads(endpoints, number)
    print(json.dumps("ready"), flush=True)
    for line in sys.stdin:
        name, deadline_ns = json.loads(line)
        call = getattr(workloads, name)
        calls: list[tuple[int, int]] = []
        cpu_before = time.process_time()
        while (began_ns := time.monotonic_ns()) < deadline_ns or not calls:
            call()
            calls.append((began_ns, time.monotonic_ns()))
        cpu_seconds = time.process_time() - cpu_before
        print(json.dumps({"calls": calls, "cpu_seconds": cpu_seconds}), flush=True)


if __name__ == "__main__":
    serve(sys.argv[1], sys.argv[2], int(sys.argv[3]))
