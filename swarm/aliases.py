"""Deprecated import paths.

Importing one issues a :class:`DeprecationWarning` and returns the module at its current path. ``python -m`` works, too.
Every process loads this module, so it imports as little as possible.
"""

from __future__ import annotations

import sys
import warnings
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType

MOVED = {
    "manager.process.garbage": "manager.process.gc_tuning",
    "manager.process.moving": "manager.process.log_migration",
    "manager.process.restored": "manager.process.from_backup",
    "manager.rpc.raft": "manager.rpc.membership",
    "manager.store.moving": "manager.store.next_log",
    "swarm.cli": "swarmctl.cli",
    "swarm.diagnose": "swarmctl.diagnose",
    "swarm.engineapi": "swarmctl.engineapi",
    "swarm.identity.dialer": "swarm.net.dialer",
    "swarm.identity.front": "manager.process.front",
    "swarm.identity.listener": "swarm.net.listener",
    "swarm.identity.places": "swarm.net.limiter",
    "swarm.identity.relay": "swarm.net.relay",
    "swarm.identity.sockets": "swarm.net.sockets",
    "swarm.identity.tls": "swarm.net.tls",
    "swarm.lab": "swarmctl.lab",
    "swarm.resident": "swarm.footprint",
    "swarm.template": "swarm.docker.template",
    "swarm.turns": "swarm.net.pacer",
    "swarm.ui": "swarmctl.ui",
    "swarmctl.diagnose.facts": "swarm.facts",
    "swarmctl.engineapi.client": "swarm.docker.client",
    "swarmctl.engineapi.convert": "swarm.docker.convert",
    "swarmctl.engineapi.files": "swarmctl.engineapi.secrets_configs",
    "swarmctl.engineapi.forms": "swarm.docker.json_fields",
    "swarmctl.engineapi.frames": "swarm.docker.frames",
}
"""Old and new paths. The entry of a package covers its modules, and its result is looked up again."""

RENAMED = {
    "swarm.net.limiter": {"Places": "ConnectionLimiter", "PlaceLimits": "ConnectionLimits"},
    "swarm.net.pacer": {"Turns": "Pacer"},
}
"""Old and new names in modules that have moved."""


def current_path(name: str) -> str:
    """Return the current import path of a module."""
    package, dot, module = name.rpartition(".")
    if dot:
        name = f"{current_path(package)}.{module}"
    return MOVED.get(name, name)


class _Importer:
    """Finds and loads modules under their old paths."""

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        current = current_path(name)
        if current == name:
            return None
        from importlib.util import find_spec

        target = find_spec(current)
        if target is None:
            return None
        is_package = target.submodule_search_locations is not None
        return ModuleSpec(name, self, origin=target.origin, is_package=is_package)  # type: ignore[arg-type]

    def create_module(self, _: ModuleSpec) -> None:
        return None

    def exec_module(self, placeholder: ModuleType) -> None:
        name = placeholder.__name__
        current = current_path(name)
        warnings.warn(f"{name} is deprecated; import {current}", DeprecationWarning, stacklevel=2)
        module = import_module(current)
        for old, new in RENAMED.get(current, {}).items():
            setattr(module, old, getattr(module, new))
        sys.modules[name] = module

    def get_code(self, name: str) -> CodeType:
        """Return what ``python -m`` runs."""
        source = f"import runpy; runpy.run_module({current_path(name)!r}, run_name='__main__', alter_sys=True)"
        return compile(source, name, "exec")


def install() -> None:
    """Make the old paths importable."""
    # First in the list: the standard finder would load a second copy of each module of a moved package.
    sys.meta_path.insert(0, _Importer())
