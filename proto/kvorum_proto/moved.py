"""Keeps the import paths of released modules working after the modules have moved."""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

SUBPACKAGES = {
    "credentials": ("password_file", "passwords", "user_claim"),
    "files": ("durability", "lost_nodes", "staged_file", "user_files"),
    "runtime": ("clock", "server_extra", "threads"),
    "text": ("amounts", "quoting", "shorten", "stray_characters", "times"),
}
"""The modules of each subpackage that were directly in ``kvorum_proto``."""

NEW_PATHS = {
    f"kvorum_proto.{module}": f"kvorum_proto.{subpackage}.{module}"
    for subpackage, modules in SUBPACKAGES.items()
    for module in modules
}


class MovedModules:
    """A finder and loader for ``sys.meta_path``. An old path becomes an alias of the new one."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in NEW_PATHS else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Let the import system create a placeholder, which `exec_module` replaces."""

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(NEW_PATHS[module.__name__])
