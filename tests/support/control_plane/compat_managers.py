"""Lets the simulation run the managers of 0.7.0 and earlier, which lack constructor arguments.

With today's source, the names here are the product's own. With an older one, they accept today's
arguments, and patch the names that these have replaced.
"""

import contextlib
from types import SimpleNamespace
from unittest.mock import patch

import grpc.aio

from manager.process import manager as manager_module
from manager.raft import node as node_module
from manager.raft import thread as thread_module
from manager.rpc import access

_COMPONENT_NAMES = {
    "store": "Store",
    "dispatcher": "Dispatcher",
    "scheduler": "Scheduler",
    "diagnostics": "Diagnostics",
    "services": "manager_services",
    "dialer": "TlsDialer",
    "log_opener": "LogOpener",
    "log_follower": "LogFollower",
    "image_replicator": "Replicator",
    "autolock": "Autolock",
    "certificate": "OwnCertificate",
}
"""The earlier name of each component whose name has changed."""

_patches = contextlib.ExitStack()


def old_managers():
    """Return a context manager that undoes all patches when it exits."""
    return _patches


def _patch(owner, name, value):
    _patches.enter_context(patch.object(owner, name, value))


class _OldManager(manager_module.Manager):
    def __init__(self, *args, config, components, **options):
        replacements = dict(components)
        sockets = replacements.pop("sockets")()
        for name, value in replacements.items():
            _patch(manager_module, _COMPONENT_NAMES.get(name, name), value)
        for name in ("check_unix_path", "private_directory", "server_socket"):
            _patch(manager_module, name, sockets)
        _patch(manager_module, "ManagerConfig", SimpleNamespace(load=lambda _: config))
        _patch(access, "peer_of", sockets.identify)
        _patch(grpc.aio, "server", lambda options: sockets.create_server(None, options))
        super().__init__(*args, **options)
        self._control_socket = sockets


class _OldRaftNode(node_module.RaftNode):
    def __init__(self, *, create_core, **options):
        _patch(node_module, "RaftCore", create_core)
        super().__init__(**options)


class _OldRaftThread(thread_module.RaftThread):
    def __init__(self, *args, create_event):
        _patch(thread_module, "threading", SimpleNamespace(Event=create_event))
        super().__init__(*args)


if hasattr(manager_module, "Components"):
    Components, Manager = manager_module.Components, manager_module.Manager
    RaftNode, RaftThread = node_module.RaftNode, thread_module.RaftThread
else:
    Components, Manager = dict, _OldManager
    RaftNode, RaftThread = _OldRaftNode, _OldRaftThread
