"""Count the requests that a cluster has served, from the metrics of its nodes."""

import re
import urllib.request
from collections import Counter

from tests.kit.cluster import Cluster

TIMEOUT_SECONDS = 60
REQUESTS = re.compile(r'^kvorum_requests_total\{operation="(\w+)".*\} (\S+)$', re.MULTILINE)


def request_counts(cluster: Cluster) -> Counter[str]:
    """Return the number of requests that all nodes have served, by operation."""
    requests: Counter[str] = Counter()
    for node in cluster.nodes:
        url = f"http://{node.address}/metrics"
        with urllib.request.urlopen(url, timeout=TIMEOUT_SECONDS) as response:
            page = response.read().decode()
        for operation, count in REQUESTS.findall(page):
            requests[operation] += int(float(count))
    return requests
