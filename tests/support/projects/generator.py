"""Draws a small project from the patterns of real applications, and then a change to it.

Compose's own result must not depend on timing. For example, only a single replica binds to its
service's name, and a service calls another at its start only if it waits for its health check.
"""

from __future__ import annotations

import copy
import random
from typing import Any

from support.projects.model import PROJECT, SHARED_ALIAS, Case, Version
from support.projects.settings import SETTINGS, VARIABLES

_USUAL_NAMES = ("web", "db", "cache", "api", "worker", "proxy")
_UNUSUAL_NAMES = ("xmpp.meet", "My_App", "3scale", "end_", "a--b", "tasks", "long-" * 10 + "name")
_NETWORKS = ("back", "meet.jitsi", "Front_End", "ingress", "net_", "wide-" * 12 + "net")
_VOLUMES = ("data", "pg.data", "Files_1", "store-")


def generate(seed: int) -> Case:
    """Return a project and its second version."""
    rng = random.Random(seed)
    draft = _Draft(rng)
    for _ in range(2):
        draft.add_server()
    for pattern in rng.sample(_PATTERNS, rng.randint(2, 4)):
        pattern(draft)
    first = copy.deepcopy(draft.version)
    remaining = rng.randint(1, 3)
    for change in rng.sample(_CHANGES, len(_CHANGES)):
        before = copy.deepcopy(draft.version)
        change(draft)
        remaining -= draft.version != before
        if not remaining:
            break
    case = [first, draft.version]
    for version in case:
        _avoid_random_binding(version)
    return case


def _avoid_random_binding(version: Version) -> None:
    """Make a server with several networks listen on its service's name, not on its host name.

    Docker lists the host name's addresses in random order, so Compose itself has no single result.
    """
    for key, service in version["services"].items():
        variables = service.get("environment", {})
        if variables.get("BIND") == "hostname" and len(service.get("networks", ())) > 1:
            variables["BIND"] = key


class _Draft:
    """A project under construction. A server depends only on jobs and on earlier servers."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.services: dict[str, Any] = {}
        self.version: Version = {"services": self.services}
        self.servers: list[str] = []
        self._names = [*_USUAL_NAMES, *rng.sample(_UNUSUAL_NAMES, 3)]
        rng.shuffle(self._names)
        self._single: set[str] = set()
        """The services that must have exactly one replica."""

    def _pick(self, *options: Any) -> Any:
        return copy.deepcopy(self.rng.choice(options))

    def _any(self) -> dict[str, Any]:
        return self.services[self._pick(*self.services)]

    def _server(self) -> dict[str, Any]:
        return self.services[self._pick(*self.servers)]

    def _single_server(self) -> tuple[str, dict[str, Any]]:
        key = self._pick(*self.servers)
        self._single.add(key)
        self.services[key].pop("scale", None)
        return key, self.services[key]

    def _define(self, section: str, key: str, definition: Any) -> None:
        self.version.setdefault(section, {})[key] = definition

    def _mount(self, service: dict[str, Any], mount: Any) -> None:
        service.setdefault("volumes", []).append(mount)

    def _join(self, service: dict[str, Any], network: str = "default") -> dict[str, Any]:
        return service.setdefault("networks", {"default": {}}).setdefault(network, {})

    def _depend(self, service: dict[str, Any], key: str, condition: str, **more: Any) -> None:
        service.setdefault("depends_on", {})[key] = {"condition": f"service_{condition}", **more}

    def _add(self, *command: str, **settings: Any) -> str:
        key = self._names.pop()
        environment = {"RELEASE": "1"} | self._pick({}, *VARIABLES)
        service = {"command": list(command), "environment": environment, **settings}
        for name in self.rng.sample(list(SETTINGS), self.rng.randint(0, 4)):
            self._set(service, name)
        self.services[key] = service
        return key

    def _set(self, service: dict[str, Any], name: str) -> None:
        service[name] = self._pick(*SETTINGS[name])
        if "cpus" in service:  # Docker refuses both kinds of limit together.
            service.pop("cpu_quota", None)
            service.pop("cpu_period", None)
        if "configs" in service or "secrets" in service:  # Compose may have to copy them.
            service.pop("read_only", None)

    def add_server(self) -> None:
        key = self._add("serve", *self._pick([], [], ["a b", "", "$$HOME", "{{.Node.ID}}"]))
        self.servers.append(key)
        if restart := self._pick("", "always", "unless-stopped", "on-failure:3", "no"):
            self.services[key]["restart"] = restart
        if self.rng.random() < 0.9:  # saves time
            self.services[key]["deploy"] = {"update_config": {"monitor": "100ms"}}

    # Patterns

    def init_job(self) -> None:
        key = self._add("exit", "0")
        job, server = self.services[key], self.services[self.servers[-1]]
        self._depend(server, key, "completed_successfully")
        if self._pick(True, False):
            self._define("volumes", "prepared", {})
            self._mount(job, "prepared:/mnt/open")
            self._mount(server, "prepared:/mnt/open:ro")
            server["environment"]["NEEDS"] = f"/mnt/open/{key}.1"
        else:
            self._wait_for_health(job)

    def seeded_volume(self) -> None:
        """Let an init job write to a volume in which the server's image has files."""
        key = self._add("exit", "0")
        server = self.services[self.servers[-1]]
        self._depend(server, key, "completed_successfully")
        self._define("volumes", "site", {})
        self._mount(self.services[key], "site:/mnt/empty")
        self._mount(server, "site:/mnt/shipped")

    def one_off(self) -> None:
        self._add("exit", "0", **self._pick({}, {"restart": "no"}, {"restart": "on-failure"}))

    def healthy_dependency(self) -> None:
        self._wait_for_health(self.services[self.servers[-1]])

    def _wait_for_health(self, client: dict[str, Any]) -> None:
        key = self.servers[0]
        test = self._pick(["CMD", "/bin/busybox", "pidof", "httpd"], "pidof httpd")
        timing = {"interval": "1h", "start_period": "1h", "start_interval": "1s"}
        self.services[key]["healthcheck"] = {"test": test, **timing}
        self._depend(client, key, "healthy", restart=self._pick(False, False, True))
        client["environment"]["CALLS"] = key

    def upstream(self) -> None:
        key, client = self.servers[0], self.services[self.servers[-1]]
        client["environment"]["RESOLVES"] = key
        if self._pick(True, False):
            client["links"] = [f"{key}:upstream"]
        elif key not in client.get("depends_on", {}):
            self._depend(client, key, "started")

    def early_exit(self) -> None:
        key = self.servers[-1]
        service = self.services[key]
        self._single.add(key)
        service.pop("scale", None)
        service.pop("deploy", None)
        service["restart"] = self._pick("always", "unless-stopped", "on-failure")
        service["environment"]["CRASH"] = "/crashes"
        self._define("volumes", "crashes", {})
        self._mount(service, "crashes:/crashes")

    def own_name(self) -> None:
        key, service = self._single_server()
        service["environment"]["BIND"] = self._pick(key, key, "hostname")

    def other_names(self) -> None:
        key, service = self._single_server()
        service |= self._pick(
            {"hostname": "box"},
            {"hostname": "mail.example.internal"},
            {"hostname": key},
            {"container_name": f"{PROJECT}_legacy.1"},
        )

    def aliases(self) -> None:
        key = self._pick(*self.servers)
        self._join(self.services[key])["aliases"] = [self._pick(f"{key}.jitsi", f"Old_{key}")]
        if self._pick(True, False):
            for key in self.servers:
                self._join(self.services[key]).setdefault("aliases", []).append(SHARED_ALIAS)

    def second_network(self) -> None:
        key = self._pick(*_NETWORKS)
        definition = self._pick({}, {}, {"internal": True}, {"name": f"{PROJECT}.named"})
        self._define("networks", key, definition)
        for server in self.rng.sample(self.servers, self._pick(1, 2)):
            service = self.services[server]
            self._join(service, key)
            if not service["networks"].get("default") and self._pick(True, False):
                service["networks"].pop("default", None)

    def fixed_address(self) -> None:
        self._define("networks", "fixed", {"ipam": {"config": [{"subnet": "${SUBNET}.0/24"}]}})
        for key in self.servers:
            self._join(self.services[key], "fixed")
        _, service = self._single_server()
        self._join(service, "fixed")["ipv4_address"] = "${SUBNET}." + self._pick("100", "200")

    def default_bridge(self) -> None:
        self._add("serve", network_mode="bridge")

    def published_port(self) -> None:
        _, service = self._single_server()
        for other in self.services.values():
            other.pop("ports", None)
        port = "${PORT}" + str(list(self.services.values()).index(service))
        in_host_mode = {"published": port, "target": 8000, "mode": "host"}
        service["ports"] = [self._pick(f"{port}:8000", f"127.0.0.1:{port}:8000", in_host_mode)]

    def replicas(self) -> None:
        key = self._pick(*self.servers)
        if key not in self._single:
            self.services[key]["scale"] = 1 if self.services[key].get("scale") == 2 else 2

    def shared_volume(self) -> None:
        key = self._pick(*_VOLUMES)
        self._define("volumes", key, self._pick({}, {}, {"name": f"{PROJECT}-named"}))
        target, options = self._pick(("data", ""), ("owned", ""), ("owned", ",nocopy"))
        first, second = self.rng.sample(list(self.services.values()), 2)
        self._mount(first, f"{key}:/mnt/{target}:rw{options}")
        self._mount(second, f"{key}:/mnt/{target}/:{self._pick('rw', 'ro')}{options}")

    def own_mount(self) -> None:
        tmpfs = {"type": "tmpfs", "target": "/mnt/own", "tmpfs": {"size": "2m", "mode": 0o1770}}
        self._mount(self._server(), self._pick("/mnt/own", "/mnt/own", tmpfs))

    def bind_mount(self) -> None:
        self._define("x-files", "site/page", {"text": "page", "owner": self._pick(0, 1000)})
        for service in self.rng.sample(list(self.services.values()), self._pick(1, 2)):
            mounts = ("./site:/mnt/site", "./site/page:/mnt/page:ro", "./absent:/mnt/site")
            self._mount(service, self._pick(*mounts))

    def directory_volume(self) -> None:
        self._define("x-files", "disk/file", {"text": "on disk"})
        options = {"type": "none", "o": "bind", "device": "${HERE}/disk"}
        self._define("volumes", "disk", {"driver_opts": options})
        self._mount(self._server(), "disk:/mnt/disk")

    def shared_socket(self) -> None:
        in_memory = {"driver_opts": {"type": "tmpfs", "device": "tmpfs"}}
        self._define("volumes", "sockets", self._pick({}, in_memory))
        for key in self.servers:
            self._mount(self.services[key], "sockets:/sockets")
        self._single_server()[1]["environment"]["SOCKET"] = "/sockets/app.sock"

    def docker_socket(self) -> None:
        proxy, site = (self.services[key] for key in self.rng.sample(self.servers, 2))
        self._mount(proxy, f"{self._pick('/var/run', '/run')}/docker.sock:/docker.sock:ro")
        site["environment"] |= self._pick({}, {"VIRTUAL_HOST": "site.test"})

    def secret(self) -> None:
        self._add_file("secrets", self._pick("key", "tls.key", "_Key"), {"environment": "SUBNET"})

    def config(self) -> None:
        self._add_file("configs", self._pick("conf", "conf.d_"), {"content": "a $$b {{c}}"})

    def _add_file(self, section: str, key: str, inline: dict[str, str]) -> None:
        access = self._pick({}, {}, {"mode": "755"}, {"mode": "600"}, {"owner": 1000})
        self._define("x-files", section, {"text": "first", **access})
        self._define(section, key, self._pick({"file": section}, {"file": section}, inline))
        entry = self._pick(
            {}, {}, {"target": f"/config/{section}"}, {"uid": "1000", "gid": "50", "mode": 0o440}
        )
        service = self._any()
        service.pop("read_only", None)
        service[section] = [{"source": key, **entry}]

    def other_files(self) -> None:
        base = "services: {base: {mem_limit: 64m, environment: {BASE: $$1}}}"
        self._define("x-files", "base.yaml", {"text": base})
        self._define("x-files", "app.env", {"text": "A='$x y'\nB=\"1\\n2\" # note\nC=first\n"})
        self._define("x-files", "labels", {"text": "test.file=first\n"})
        self._any().update(env_file="app.env", label_file="labels")
        self._any().update(extends={"file": "base.yaml", "service": "base"}, memswap_limit="2g")

    def inactive_service(self) -> None:
        self._add("serve", **self._pick({"profiles": ["debug"]}, {"scale": 0}))

    # Changes

    def release_all(self) -> None:
        for service in self.services.values():
            service["environment"]["RELEASE"] = "2"

    def release_one(self) -> None:
        self._any()["environment"]["RELEASE"] = "2"

    def change_setting(self) -> None:
        self._set(self._any(), self._pick(*SETTINGS))

    def change_image(self) -> None:
        self._set(self._any(), "image")

    def remove_setting(self) -> None:
        service = self._any()
        removable = {*SETTINGS, "ports", "volumes", "secrets", "configs", "hostname", "restart"}
        if "CRASH" not in service["environment"] and (keys := sorted(removable & service.keys())):
            del service[self._pick(*keys)]

    def edit_files(self) -> None:
        for file in self.version.get("x-files", {}).values():
            file["text"] = file["text"].replace("first", "second")
        for config in self.version.get("configs", {}).values():
            if "content" in config:
                config["content"] = "second"

    def rename_service(self) -> None:
        service = self.services[self.servers[-1]]
        if "container_name" not in service:
            old, new = self.servers.pop(), self._names.pop()
            self.servers.append(new)
            self.services[new] = self.services.pop(old)
            self._single.add(new)
            if service["environment"].get("BIND") == old:
                service["environment"]["BIND"] = new

    def rename_volumes(self) -> None:
        for key, volume in self.version.get("volumes", {}).items():
            volume["name"] = f"{PROJECT}-new-{key}"

    def change_volume_options(self) -> None:
        if disk := self.version.get("volumes", {}).get("disk"):
            self._define("x-files", "other/file", {"text": "on another disk"})
            disk["driver_opts"]["device"] = "${HERE}/other"

    def share_existing_volume(self) -> None:
        if keys := sorted(self.version.get("volumes", {}).keys() - {"sockets", "crashes"}):
            self._mount(self._server(), f"{self._pick(*keys)}:/mnt/backup:ro")


_PATTERNS = (
    _Draft.init_job,
    _Draft.seeded_volume,
    _Draft.one_off,
    _Draft.healthy_dependency,
    _Draft.upstream,
    _Draft.early_exit,
    _Draft.own_name,
    _Draft.other_names,
    _Draft.aliases,
    _Draft.second_network,
    _Draft.fixed_address,
    _Draft.default_bridge,
    _Draft.published_port,
    _Draft.replicas,
    _Draft.shared_volume,
    _Draft.own_mount,
    _Draft.bind_mount,
    _Draft.directory_volume,
    _Draft.shared_socket,
    _Draft.docker_socket,
    _Draft.secret,
    _Draft.config,
    _Draft.other_files,
    _Draft.inactive_service,
)
_CHANGES = (
    _Draft.release_all,
    _Draft.release_one,
    _Draft.change_setting,
    _Draft.change_image,
    _Draft.remove_setting,
    _Draft.edit_files,
    _Draft.rename_service,
    _Draft.rename_volumes,
    _Draft.change_volume_options,
    _Draft.share_existing_volume,
    _Draft.add_server,
    _Draft.replicas,
    _Draft.published_port,
    _Draft.aliases,
)
