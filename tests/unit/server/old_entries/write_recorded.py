"""Record the digests that earlier releases compute for the logs of their levels.

    python -m tests.unit.server.old_entries.write_recorded

Run this only after changing the logs.
"""

import json
import os
import subprocess
import sys

from tests.integration.support.released import installed, release_of
from tests.kit.cluster import python_path
from tests.unit.server.old_entries import old_catalog_logs, old_logs

RECORDERS = {"0.8.0": "old_logs", "0.9.0": "queue_logs"}
"""The releases that record, each with the module of its partition logs."""

PROGRAM = """
import json
from kvorum_proto.levels import FEATURE_LEVEL
from tests.unit.server.old_entries.old_catalog_logs import digests_of_release
from tests.unit.server.old_entries.old_logs import Partition
from tests.unit.server.old_entries.{module} import LOGS

partitions = {{name: log(Partition).digests for name, log in LOGS.items()}}
print(json.dumps([partitions, {{FEATURE_LEVEL: digests_of_release(FEATURE_LEVEL)}}]))
"""

if __name__ == "__main__":
    partitions, catalogs = {}, {}
    for version, module in RECORDERS.items():
        environment = os.environ | {"PYTHONPATH": python_path(installed(release_of(version)))}
        command = [sys.executable, "-c", PROGRAM.format(module=module)]
        of_partitions, of_catalogs = json.loads(subprocess.check_output(command, env=environment))
        partitions |= of_partitions
        catalogs |= of_catalogs
    old_logs.RECORDED.write_text(json.dumps(partitions, indent=0) + "\n")
    old_catalog_logs.RECORDED.write_text(json.dumps(catalogs, indent=0) + "\n")
