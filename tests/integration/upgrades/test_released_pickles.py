"""The values that an earlier release has pickled, for example into a cache, still load."""

import dataclasses
import os
import pickle
import subprocess
import sys

from tests.kit.cluster import python_path

# Pickles each public dataclass, with the name of each field as its value.
SCRIPT = """
import dataclasses, pickle, sys
import kvorum

pickled = {}
for name in kvorum.__all__:
    kind = getattr(kvorum, name)
    if isinstance(kind, type) and dataclasses.is_dataclass(kind) and name != "Codec":
        values = {field.name: field.name for field in dataclasses.fields(kind)}
        pickled[name] = (pickle.dumps(kind(**values)), values)
pickle.dump((kvorum.__version__, pickled), sys.stdout.buffer)
"""


def test_value_pickled_by_release_loads_with_defaults_for_new_fields(release, old):
    environment = os.environ | {"PYTHONPATH": python_path(old)}
    output = subprocess.check_output([sys.executable, "-P", "-c", SCRIPT], env=environment)
    version, pickled = pickle.loads(output)
    assert version == release.version
    assert {"Item", "Event", "Put", "NodeStatus"} <= set(pickled)
    for name, (data, values) in pickled.items():
        loaded = pickle.loads(data)
        assert type(loaded).__name__ == name
        assert dataclasses.asdict(loaded) == dataclasses.asdict(type(loaded)(**values))
