"""Write ``recorded.json``: the digests that release 0.8.0 computes for the old logs.

    python -m tests.unit.server.old_entries.write_recorded

Run this only after changing the logs.
"""

import os
import subprocess
import sys

from tests.integration.support.released import RELEASES, installed
from tests.kit.cluster import python_path
from tests.unit.server.old_entries.old_logs import RECORDED

PROGRAM = """
import json
from tests.unit.server.old_entries.old_logs import LOGS, Partition

print(json.dumps({name: log(Partition).digests for name, log in LOGS.items()}, indent=0))
"""

if __name__ == "__main__":
    (release,) = (release for release in RELEASES if release.version == "0.8.0")
    environment = os.environ | {"PYTHONPATH": python_path(installed(release))}
    RECORDED.write_bytes(subprocess.check_output([sys.executable, "-c", PROGRAM], env=environment))
