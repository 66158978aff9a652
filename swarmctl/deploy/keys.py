"""Classifies every key of the Compose format: it takes effect, is ignored, or is refused.

A key is refused if ignoring it could weaken security, lose data or give wrong results. In a path,
``*`` stands for a name that the user chooses, and the items of a list have the path of the list.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from swarm.docker.convert import Json
from swarmctl.deploy.model import Report

_UPDATE: Final = "parallelism delay failure_action monitor max_failure_ratio order"
_FILE_REFERENCE: Final = "source target uid gid mode"

SUPPORTED: Final = {
    "": "version name include services networks volumes secrets configs",
    "services": "*",
    "services.*": (
        "build image pull_policy platform extends profiles env_file label_file command entrypoint"
        " working_dir user group_add init tty stdin_open environment labels secrets configs"
        " networks network_mode ports expose links container_name hostname dns dns_opt dns_search"
        " extra_hosts volumes tmpfs shm_size read_only depends_on restart scale healthcheck"
        " stop_signal stop_grace_period logging cap_add cap_drop security_opt privileged devices"
        " sysctls ulimits oom_score_adj cpus cpu_quota cpu_period mem_limit mem_reservation"
        " mem_swappiness memswap_limit pids_limit deploy"
    ),
    "services.*.depends_on": "*",
    "services.*.depends_on.*": "condition required restart",
    "services.*.healthcheck": "test disable interval timeout retries start_period start_interval",
    "services.*.logging": "driver options",
    "services.*.devices": "source target permissions",
    "services.*.ulimits": "*",
    "services.*.ulimits.*": "soft hard",
    "services.*.secrets": _FILE_REFERENCE,
    "services.*.configs": _FILE_REFERENCE,
    "services.*.networks": "*",
    "services.*.networks.*": "aliases ipv4_address ipv6_address driver_opts",
    "services.*.ports": "name mode host_ip target published protocol",
    "services.*.volumes": "type source target read_only bind volume tmpfs",
    "services.*.volumes.bind": "propagation create_host_path recursive",
    "services.*.volumes.volume": "labels nocopy subpath",
    "services.*.volumes.tmpfs": "size mode",
    "services.*.deploy": (
        "mode replicas endpoint_mode labels placement resources restart_policy update_config"
        " rollback_config"
    ),
    "services.*.deploy.placement": "constraints preferences max_replicas_per_node",
    "services.*.deploy.resources": "limits reservations",
    "services.*.deploy.resources.limits": "cpus memory pids",
    "services.*.deploy.resources.reservations": "cpus memory generic_resources",
    "services.*.deploy.restart_policy": "condition delay max_attempts window",
    "services.*.deploy.update_config": _UPDATE,
    "services.*.deploy.rollback_config": _UPDATE,
    "networks": "*",
    "networks.*": "name external driver driver_opts ipam internal attachable enable_ipv6 labels",
    "networks.*.ipam": "driver config",
    "networks.*.ipam.config": "subnet ip_range gateway",
    "volumes": "*",
    "volumes.*": "name external driver driver_opts labels",
    "secrets": "*",
    "secrets.*": "name external file environment labels template_driver",
    "configs": "*",
    "configs.*": "name external file environment content labels template_driver",
}
"""The keys that take effect, by their parent's path. A key without an entry counts as a whole."""


def _reasons(parent: str, keys: str, reason: str) -> dict[str, str]:
    return {f"{parent}.{key}": reason for key in keys.split()}


_SERVICE: Final = "services.*"
_NO_SETTING: Final = "a swarm has no such setting"
_STANDALONE: Final = "remove it, or run this service with plain Compose on an attachable network"

MOOT: Final = frozenset(
    {
        "models",
        "services.*.attach",
        "services.*.develop",
        "services.*.ports.app_protocol",
        "services.*.volumes.consistency",
    }
)
"""The keys that by themselves have no effect on ``docker compose up -d`` either."""

IGNORED: Final = {
    **_reasons(_SERVICE, "annotations", "use labels"),
    **_reasons(_SERVICE, "external_links", "use an external network and its names"),
    **_reasons(_SERVICE, "pull_refresh_after", "use --pull"),
    **_reasons(
        _SERVICE,
        "cpu_count cpu_percent cpu_shares cpu_rt_period cpu_rt_runtime cpuset",
        "use cpus or deploy.resources",
    ),
    **_reasons(
        _SERVICE, "blkio_config domainname mac_address oom_kill_disable storage_opt", _NO_SETTING
    ),
    **_reasons(_SERVICE, "volumes.bind.selinux", "with SELinux, label the path with chcon"),
    **_reasons(
        "services.*.networks.*",
        "interface_name link_local_ips mac_address priority gw_priority",
        _NO_SETTING,
    ),
    **_reasons("networks.*", "enable_ipv4", "overlay networks always have IPv4"),
    **_reasons("networks.*", "ipam.options", _NO_SETTING),
    **_reasons("networks.*", "ipam.config.aux_addresses", "keep addresses free with ip_range"),
}
"""The keys that get a warning, with the reason or an alternative."""

NEEDED: Final = {
    **_reasons(_SERVICE, "cgroup pid uts", _STANDALONE),
    **_reasons(_SERVICE, "ipc", "remove it; for more shared memory, set shm_size"),
    **_reasons(_SERVICE, "models", "run the model as a service instead"),
    **_reasons(_SERVICE, "use_api_socket", "mount /var/run/docker.sock instead"),
    **_reasons(_SERVICE, "device_cgroup_rules", "list the devices under devices instead"),
    **_reasons(
        _SERVICE,
        "gpus deploy.resources.reservations.devices",
        "reserve GPUs with deploy.resources.reservations.generic_resources instead",
    ),
}
"""The keys that :mod:`~swarmctl.deploy.needed_keys` judges, with an alternative."""

REFUSED: Final = {
    **_reasons(
        _SERVICE,
        "runtime isolation userns_mode cgroup_parent credential_spec provider",
        _STANDALONE,
    ),
    **_reasons(_SERVICE, "volumes_from", "mount the same named volumes in both services"),
    **_reasons(_SERVICE, "volumes.image", "copy the files into the service's image"),
    **_reasons(_SERVICE, "pre_start", "depend on a service with service_completed_successfully"),
    **_reasons(_SERVICE, "post_start pre_stop", "run the command from the entrypoint"),
    **_reasons("secrets.*", "driver driver_opts", "use a file or an external secret"),
}
"""The keys that stop a deployment, with an alternative."""

_DEFAULTS: Final = {
    "services.*.runtime": ("runc",),
    "services.*.isolation": ("default",),
    "services.*.cgroup": ("private",),
    "services.*.ipc": ("private", "shareable"),
    "networks.*.enable_ipv4": (True,),
}
"""Values of unsupported keys that describe what happens anyway."""

_QUIET: Final = MOOT.union(NEEDED)


def needed_keys(service: Json) -> Iterator[tuple[str, str]]:
    """Yield the keys of ``NEEDED`` that a service sets, each with its alternative."""
    for path, advice in NEEDED.items():
        name = path.removeprefix(f"{_SERVICE}.")
        value: Any = service
        for step in name.split("."):
            value = (value or {}).get(step)
        if value and value not in _DEFAULTS.get(path, ()):
            yield name, advice


def check_keys(value: Any, report: Report, pattern: str = "", location: str = "") -> None:
    """Report each key in a project's configuration that cannot take effect."""
    if isinstance(value, list):
        for item in value:
            check_keys(item, report, pattern, location)
    if pattern not in SUPPORTED or not isinstance(value, dict):
        return
    supported = SUPPORTED[pattern].split()
    for key, child in value.items():
        step = "*" if supported == ["*"] else key
        path = f"{pattern}.{step}".lstrip(".")
        shown = f"{location}.{key}".lstrip(".")
        if path == "services.*.volumes.bind" and value.get("type") == "volume":
            continue  # This is ":z" on a named volume, which engines label anyway.
        if step in supported:
            check_keys(child, report, path, shown)
        elif key.startswith("x-") or child in (None, *_DEFAULTS.get(path, ())) or path in _QUIET:
            continue
        elif path in IGNORED:
            report.warn(f"{shown} is ignored: {IGNORED[path]}")
        elif path in REFUSED:
            report.refuse(f"{shown} is not supported: {REFUSED[path]}")
        else:
            report.refuse(f"{shown} is unknown to this release of Overswarm: remove it")
