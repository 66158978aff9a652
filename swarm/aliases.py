"""Keeps deprecated import paths, names and keyword arguments working.

Compatibility with 0.9 and earlier: using an old name issues a :class:`DeprecationWarning` and
resolves to its replacement. ``python -m`` also works with old paths. Every process loads this
module, so it imports as little as possible.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable, Sequence
from functools import partial, wraps
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from types import CodeType, ModuleType
from typing import Any, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])

MOVED = {
    "agent.balancer.client_filter": "agent.ports.allowlist_filter",
    "agent.balancer.client_rules": "agent.ports.allowlist_rules",
    "agent.balancer.held_ports": "agent.ports.held_ports",
    "agent.balancer.host_listeners": "agent.ports.host_listeners",
    "agent.balancer.hostports": "agent.ports.hostports",
    "agent.balancer.ipv6_relay": "agent.ports.ipv6_relay",
    "agent.balancer.mesh": "agent.ports.mesh",
    "agent.balancer.mesh_links": "agent.ports.mesh_links",
    "agent.balancer.mesh_rules": "agent.ports.mesh_rules",
    "agent.balancer.mesh_upgrade": "agent.ports.compat_connections",
    "agent.balancer.port_claims": "agent.ports.claims",
    "agent.balancer.port_directory": "agent.ports.directory",
    "agent.crashes": "agent.lifecycle.crashes",
    "agent.dataplane.kernel.fast_upgrade": "agent.dataplane.kernel.compat_fast_path",
    "agent.dataplane.plan.reachability": "agent.dataplane.plan.liveness_detector",
    "agent.dataplane.plan.roll_call": "agent.dataplane.plan.liveness_probe",
    "agent.diagnostics.outdated_rules": "agent.diagnostics.compat_rules",
    "agent.dns_standby": "agent.keeper_main",
    "agent.keeper.handover": "agent.keeper.protocol",
    "agent.networks.route_keeper": "agent.networks.route_updater",
    "agent.nft.keeper": "agent.nft.writer",
    "agent.processes": "agent.lifecycle.processes",
    "agent.runtime.shims": "agent.runtime.compat_shims",
    "agent.stop_limit": "agent.lifecycle.stop_limit",
    "agent.supervision": "agent.lifecycle.supervision",
    "agent.tasks.health": "agent.engines.health",
    "manager.cluster.client_lists": "manager.cluster.allowlists",
    "manager.cluster.stored_labels": "manager.cluster.compat_labels",
    "manager.process.garbage": "manager.process.gc_tuning",
    "manager.process.moving": "manager.process.log_migration",
    "manager.process.restored": "manager.process.from_backup",
    "manager.rpc.raft": "manager.rpc.membership",
    "manager.rpc.reachability": "manager.rpc.nat_probe",
    "manager.store.moving": "manager.store.next_log",
    "swarm.addressing": "swarm.settings.addressing",
    "swarm.backoff": "swarm.util.backoff",
    "swarm.balancing": "swarm.settings.balancing",
    "swarm.caching": "swarm.util.caching",
    "swarm.cli": "swarmctl.cli",
    "swarm.client_lists": "swarm.settings.allowlists",
    "swarm.cron": "swarm.settings.cron",
    "swarm.daemon_socket": "swarm.process.daemon_socket",
    "swarm.devices": "swarm.settings.devices",
    "swarm.diagnose": "swarmctl.diagnose",
    "swarm.engineapi": "swarmctl.engineapi",
    "swarm.facts": "swarm.reports.facts",
    "swarm.files": "swarm.util.files",
    "swarm.flows": "swarm.reports.flows",
    "swarm.footprint": "swarm.process.footprint",
    "swarm.homes": "swarm.reports.homes",
    "swarm.identity.dialer": "swarm.net.dialer",
    "swarm.identity.front": "manager.process.front",
    "swarm.identity.listener": "swarm.net.listener",
    "swarm.identity.places": "swarm.net.limiter",
    "swarm.identity.relay": "swarm.net.relay",
    "swarm.identity.sockets": "swarm.net.sockets",
    "swarm.identity.tls": "swarm.net.tls",
    "swarm.ip": "swarm.util.ip",
    "swarm.job_health": "swarm.reports.job_health",
    "swarm.lab": "swarmctl.lab",
    "swarm.label_values": "swarm.settings.label_values",
    "swarm.labels": "swarm.settings.labels",
    "swarm.linux.conntrack": "agent.linux.conntrack",
    "swarm.linux.descriptors": "agent.linux.descriptors",
    "swarm.linux.ethtool": "agent.linux.ethtool",
    "swarm.linux.netlink": "agent.linux.netlink",
    "swarm.linux.rtnetlink": "agent.linux.rtnetlink",
    "swarm.linux.sockets": "agent.linux.sockets",
    "swarm.linux.sysctl": "agent.linux.sysctl",
    "swarm.local_data": "swarm.settings.local_data",
    "swarm.log": "swarm.process.log",
    "swarm.lookup": "swarm.util.lookup",
    "swarm.mesh": "swarm.reports.mesh",
    "swarm.model.enums": "swarm.model",
    "swarm.model.objects": "swarm.model",
    "swarm.model.specs": "swarm.model",
    "swarm.model.types": "swarm.model",
    "swarm.network_options": "swarm.settings.network_options",
    "swarm.notify": "swarm.process.notify",
    "swarm.policy": "swarm.settings.policy",
    "swarm.resident": "swarm.process.footprint",
    "swarm.routes": "swarm.settings.routes",
    "swarm.scheduler.keeper": "swarmctl.compat.external_scheduler",
    "swarm.scheduler.mirror": "swarmctl.compat.mirror",
    "swarm.scheduler.spread": "swarmctl.compat.spread",
    "swarm.scheduler.wire": "swarmctl.compat.wire",
    "swarm.template": "swarm.docker.template",
    "swarm.text": "swarm.util.text",
    "swarm.turns": "swarm.net.pacer",
    "swarm.ui": "swarmctl.ui",
    "swarm.untrusted": "swarm.util.untrusted",
    "swarm.writers": "swarm.reports.writers",
    "swarmctl.cli.backup": "swarmctl.cli.admin.backup",
    "swarmctl.cli.ca": "swarmctl.cli.admin.ca",
    "swarmctl.cli.client_cert": "swarmctl.cli.admin.client_cert",
    "swarmctl.cli.client_flags": "swarmctl.cli.services.allowlist_flags",
    "swarmctl.cli.cluster": "swarmctl.cli.admin.cluster",
    "swarmctl.cli.completion": "swarmctl.cli.parsing.completion",
    "swarmctl.cli.container": "swarmctl.cli.containers.commands",
    "swarmctl.cli.daemon": "swarmctl.cli.admin.daemon",
    "swarmctl.cli.device_flags": "swarmctl.cli.services.device_flags",
    "swarmctl.cli.diagnose": "swarmctl.cli.tools.diagnose",
    "swarmctl.cli.endpoint": "swarmctl.cli.networking.endpoint",
    "swarmctl.cli.flows": "swarmctl.cli.networking.flows",
    "swarmctl.cli.go_types": "swarmctl.cli.printing.go_types",
    "swarmctl.cli.gossip": "swarmctl.cli.networking.gossip",
    "swarmctl.cli.groups": "swarmctl.cli.parsing.groups",
    "swarmctl.cli.help": "swarmctl.cli.parsing.help",
    "swarmctl.cli.image_hint": "swarmctl.cli.containers.image_hint",
    "swarmctl.cli.inputs": "swarmctl.cli.parsing.inputs",
    "swarmctl.cli.lab": "swarmctl.cli.tools.lab",
    "swarmctl.cli.label_flags": "swarmctl.cli.services.label_flags",
    "swarmctl.cli.legacy": "swarmctl.cli.printing.compat_output",
    "swarmctl.cli.legacy_templates": "swarmctl.cli.printing.compat_templates",
    "swarmctl.cli.lookup": "swarmctl.cli.networking.lookup",
    "swarmctl.cli.migrate": "swarmctl.cli.admin.migrate",
    "swarmctl.cli.mounts": "swarmctl.cli.services.mounts",
    "swarmctl.cli.network": "swarmctl.cli.networking.network",
    "swarmctl.cli.node": "swarmctl.cli.admin.node",
    "swarmctl.cli.node_drain": "swarmctl.cli.admin.node_drain",
    "swarmctl.cli.node_wait": "swarmctl.cli.admin.node_wait",
    "swarmctl.cli.options": "swarmctl.cli.parsing.options",
    "swarmctl.cli.output": "swarmctl.cli.printing.output",
    "swarmctl.cli.policy_check": "swarmctl.cli.networking.policy_check",
    "swarmctl.cli.policy_flags": "swarmctl.cli.services.policy_flags",
    "swarmctl.cli.ports": "swarmctl.cli.parsing.ports",
    "swarmctl.cli.progress": "swarmctl.cli.printing.progress",
    "swarmctl.cli.registry": "swarmctl.cli.services.registry",
    "swarmctl.cli.secrets_configs": "swarmctl.cli.services.secrets_configs",
    "swarmctl.cli.service": "swarmctl.cli.services.commands",
    "swarmctl.cli.service_addressing": "swarmctl.cli.services.addressing",
    "swarmctl.cli.service_edit": "swarmctl.cli.services.edit",
    "swarmctl.cli.service_exec": "swarmctl.cli.services.exec",
    "swarmctl.cli.service_flags": "swarmctl.cli.services.flags",
    "swarmctl.cli.service_logs": "swarmctl.cli.services.logs",
    "swarmctl.cli.service_slots": "swarmctl.cli.services.slots",
    "swarmctl.cli.service_spec": "swarmctl.cli.services.spec",
    "swarmctl.cli.service_values": "swarmctl.cli.services.values",
    "swarmctl.cli.service_wait": "swarmctl.cli.services.wait",
    "swarmctl.cli.settings": "swarmctl.cli.admin.settings",
    "swarmctl.cli.stack": "swarmctl.cli.services.stack",
    "swarmctl.cli.stream": "swarmctl.cli.containers.stream",
    "swarmctl.cli.tasks": "swarmctl.cli.printing.tasks",
    "swarmctl.cli.ui": "swarmctl.cli.tools.ui",
    "swarmctl.compat.keeper": "swarmctl.compat.external_scheduler",
    "swarmctl.diagnose.addressing": "swarmctl.diagnose.paths.addressing",
    "swarmctl.diagnose.allowlists": "swarmctl.diagnose.paths.allowlists",
    "swarmctl.diagnose.avoidance": "swarmctl.diagnose.paths.avoidance",
    "swarmctl.diagnose.backend_tables": "swarmctl.diagnose.health.backend_tables",
    "swarmctl.diagnose.backends": "swarmctl.diagnose.health.backends",
    "swarmctl.diagnose.client_lists": "swarmctl.diagnose.paths.allowlists",
    "swarmctl.diagnose.cluster": "swarmctl.diagnose.health.cluster",
    "swarmctl.diagnose.cluster_facts": "swarmctl.diagnose.health.cluster_facts",
    "swarmctl.diagnose.collect": "swarmctl.diagnose.health.collect",
    "swarmctl.diagnose.compat_checks": "swarmctl.diagnose.health.compat_checks",
    "swarmctl.diagnose.compat_problems": "swarmctl.diagnose.health.compat_problems",
    "swarmctl.diagnose.confinement": "swarmctl.diagnose.health.compat_checks",
    "swarmctl.diagnose.delivery": "swarmctl.diagnose.paths.delivery",
    "swarmctl.diagnose.encryption": "swarmctl.diagnose.paths.encryption",
    "swarmctl.diagnose.facts": "swarm.reports.facts",
    "swarmctl.diagnose.firewall": "swarmctl.diagnose.local.firewall",
    "swarmctl.diagnose.firewall_changes": "swarmctl.diagnose.local.firewall_changes",
    "swarmctl.diagnose.firewall_connections": "swarmctl.diagnose.local.firewall_connections",
    "swarmctl.diagnose.foreign": "swarmctl.diagnose.paths.foreign",
    "swarmctl.diagnose.foreign_paths": "swarmctl.diagnose.paths.foreign_paths",
    "swarmctl.diagnose.host": "swarmctl.diagnose.local.host",
    "swarmctl.diagnose.images": "swarmctl.diagnose.health.images",
    "swarmctl.diagnose.interfaces": "swarmctl.diagnose.local.interfaces",
    "swarmctl.diagnose.members": "swarmctl.diagnose.health.members",
    "swarmctl.diagnose.names": "swarmctl.diagnose.paths.names",
    "swarmctl.diagnose.netstate": "swarmctl.diagnose.local.netstate",
    "swarmctl.diagnose.path": "swarmctl.diagnose.paths.path",
    "swarmctl.diagnose.policy": "swarmctl.diagnose.paths.policy",
    "swarmctl.diagnose.policy_findings": "swarmctl.diagnose.health.policy_findings",
    "swarmctl.diagnose.proxies": "swarmctl.diagnose.health.proxies",
    "swarmctl.diagnose.services": "swarmctl.diagnose.health.services",
    "swarmctl.diagnose.subnets": "swarmctl.diagnose.health.subnets",
    "swarmctl.diagnose.unencrypted": "swarmctl.diagnose.health.unencrypted",
    "swarmctl.engineapi.access_warnings": "swarmctl.warnings.access_warnings",
    "swarmctl.engineapi.added_subnets": "swarmctl.engineapi.networking.added_subnets",
    "swarmctl.engineapi.carrier": "swarmctl.engineapi.transport.carrier",
    "swarmctl.engineapi.client": "swarm.docker.client",
    "swarmctl.engineapi.compat_images": "swarmctl.engineapi.specs.compat_images",
    "swarmctl.engineapi.compose_warnings": "swarmctl.engineapi.specs.checks",
    "swarmctl.engineapi.connection": "swarmctl.engineapi.transport.connection",
    "swarmctl.engineapi.containers": "swarmctl.engineapi.handlers.containers",
    "swarmctl.engineapi.convert": "swarm.docker.convert",
    "swarmctl.engineapi.daemon": "swarmctl.engineapi.upstream.daemon",
    "swarmctl.engineapi.disk_usage": "swarmctl.engineapi.handlers.disk_usage",
    "swarmctl.engineapi.engine_swarm": "swarmctl.engineapi.upstream.engine_swarm",
    "swarmctl.engineapi.events": "swarmctl.engineapi.handlers.events",
    "swarmctl.engineapi.exchange": "swarmctl.engineapi.transport.exchange",
    "swarmctl.engineapi.expressions": "swarmctl.engineapi.networking.expressions",
    "swarmctl.engineapi.files": "swarmctl.engineapi.handlers.secrets_configs",
    "swarmctl.engineapi.forms": "swarm.docker.json_fields",
    "swarmctl.engineapi.frames": "swarm.docker.frames",
    "swarmctl.engineapi.handover": "swarmctl.engineapi.transport.carrier",
    "swarmctl.engineapi.head": "swarmctl.engineapi.transport.head",
    "swarmctl.engineapi.host": "swarmctl.engineapi.upstream.host",
    "swarmctl.engineapi.images": "swarmctl.engineapi.handlers.images",
    "swarmctl.engineapi.kept_labels": "swarmctl.engineapi.specs.kept_labels",
    "swarmctl.engineapi.known_networks": "swarmctl.engineapi.networking.known_networks",
    "swarmctl.engineapi.local_subnets": "swarmctl.engineapi.networking.local_subnets",
    "swarmctl.engineapi.logs": "swarmctl.engineapi.handlers.logs",
    "swarmctl.engineapi.names": "swarmctl.engineapi.specs.names",
    "swarmctl.engineapi.network_filters": "swarmctl.engineapi.networking.network_filters",
    "swarmctl.engineapi.networks": "swarmctl.engineapi.handlers.networks",
    "swarmctl.engineapi.new_networks": "swarmctl.engineapi.networking.new_networks",
    "swarmctl.engineapi.nodes": "swarmctl.engineapi.handlers.nodes",
    "swarmctl.engineapi.objects": "swarmctl.engineapi.specs.objects",
    "swarmctl.engineapi.policy_warnings": "swarmctl.engineapi.specs.checks",
    "swarmctl.engineapi.proxy": "swarmctl.engineapi.transport.proxy",
    "swarmctl.engineapi.responses": "swarmctl.engineapi.transport.responses",
    "swarmctl.engineapi.secrets_configs": "swarmctl.engineapi.handlers.secrets_configs",
    "swarmctl.engineapi.service_specs": "swarmctl.engineapi.specs.service_specs",
    "swarmctl.engineapi.services": "swarmctl.engineapi.handlers.services",
    "swarmctl.engineapi.stats": "swarmctl.engineapi.handlers.stats",
    "swarmctl.engineapi.sticky": "swarmctl.engineapi.specs.sticky",
    "swarmctl.engineapi.streams": "swarmctl.engineapi.transport.streams",
    "swarmctl.engineapi.swarm": "swarmctl.engineapi.handlers.swarm",
    "swarmctl.engineapi.system": "swarmctl.engineapi.handlers.system",
    "swarmctl.engineapi.traefik_warnings": "swarmctl.engineapi.specs.checks",
    "swarmctl.engineapi.volumes": "swarmctl.engineapi.handlers.volumes",
    "swarmctl.label_spelling": "swarm.settings.label_spelling",
    "swarmctl.label_warnings": "swarmctl.warnings.label_warnings",
    "swarmctl.policy.clients": "swarmctl.warnings.policy_clients",
    "swarmctl.policy.findings": "swarmctl.warnings.policy",
    "swarmctl.raft_settings": "swarmctl.warnings.raft_settings",
    "swarmctl.spec_warnings": "swarmctl.warnings.spec_warnings",
    "swarmctl.traefik": "swarmctl.warnings.traefik",
}
"""Maps deprecated import paths to their replacements.

A package's entry also applies to its modules, whose new paths are then looked up again.
"""

RENAMED = {
    "agent.networks.route_updater": {"RouteKeeper": "RouteUpdater"},
    "agent.nft.writer": {"TableKeeper": "TableWriter"},
    "manager.rpc.nat_probe": {"Reachability": "NatProbe"},
    "swarm.net.limiter": {"Places": "ConnectionLimiter", "PlaceLimits": "ConnectionLimits"},
    "swarm.net.pacer": {"Turns": "Pacer"},
}
"""For each moved module, a mapping from deprecated attribute names to current ones."""

_PUBLIC = ("swarm.api.", "swarm.client", "swarm.identity.certs", "swarm.model", "swarm.scheduler")
"""Prefixes of the public modules whose removed names are provided by ``swarmctl.compat.NAMES``."""


def renamed_arguments(**new_names: str) -> Callable[[F], F]:
    """Make a function accept the old names of its keyword arguments."""

    def decorate(function: F) -> F:
        @wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            for old in kwargs.keys() & new_names.keys():
                _warn(f"the argument {old} is deprecated; use {new_names[old]}")
                kwargs[new_names[old]] = kwargs.pop(old)
            return function(*args, **kwargs)

        vars(call)["renamed_arguments"] = new_names
        return cast("F", call)

    return decorate


def _deprecated_attribute(module: str, name: str) -> Any:
    names: dict[str, str] = {}
    if not name.startswith("_"):
        names = import_module("swarmctl.compat").NAMES.get(module, {})
    if name not in names:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    _warn(f"{module}.{name} is deprecated; see docs/reference/compatibility.md")
    home, _, current = names[name].partition(":")
    return getattr(import_module(home or module), current)


def _warn(message: str) -> None:
    warnings.warn(message, DeprecationWarning, stacklevel=3)


def _extend(execute: Callable[[ModuleType], None], module: ModuleType) -> None:
    execute(module)
    vars(module)["__getattr__"] = partial(_deprecated_attribute, module.__name__)
    if module.__name__ == "swarm.model":  # It used to be a package.
        module.__path__ = []


def current_path(name: str) -> str:
    """Return the current import path of a module."""
    package, dot, module = name.rpartition(".")
    if dot:
        name = f"{current_path(package)}.{module}"
    return MOVED.get(name, name)


class _Importer:
    """An import hook that resolves deprecated module paths and attribute names."""

    def find_spec(self, name: str, path: Sequence[str] | None, *_: object) -> ModuleSpec | None:
        current = current_path(name)
        if current == name:
            if not name.startswith(_PUBLIC):
                return None
            spec = PathFinder.find_spec(name, path)
            if spec and spec.loader:
                loader: Any = spec.loader
                loader.exec_module = partial(_extend, loader.exec_module)
            return spec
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
        """Return code that runs the new module when ``python -m`` is given a deprecated path."""
        current = current_path(name)
        source = f"import runpy; runpy.run_module({current!r}, run_name='__main__', alter_sys=True)"
        return compile(source, name, "exec")


def install() -> None:
    """Install the import hook for deprecated module paths."""
    # First in the list: the standard finder would load a second copy of each module of a moved
    # package.
    sys.meta_path.insert(0, _Importer())
