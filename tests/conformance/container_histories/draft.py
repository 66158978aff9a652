"""A history that is being drawn, with the state to which its steps should lead."""

from __future__ import annotations

import itertools
import random
from dataclasses import dataclass, replace
from typing import Any

from conformance.container_histories.model import (
    ALIASES,
    FIRST_FIXED_HOST,
    FIXED_MAC,
    GROUP_SIZE,
    MANAGER,
    SOCKETS,
    SWARM,
    Action,
    Step,
    name_prefix,
)

_DRIVER_OPTION = "com.docker.network.endpoint."


@dataclass
class Network:
    name: str
    host: str
    """The host of a bridge; empty for an overlay."""
    subnet: str
    """The first three bytes, unless the subnet is automatic."""


@dataclass
class Container:
    name: str
    host: str
    policy: str
    endpoints: dict[str, dict]
    """The settings for each network. The first network is the container's ``NetworkMode``."""
    is_running: bool = False


class Draft:
    """Each method adds the steps of one command, and draws the details that it is not given."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.pick = self.random.choice
        self.steps: list[Step] = []
        self.networks: list[Network] = []
        self.containers: list[Container] = []
        self.composed: list[Container] = []
        """Compose's containers, which other episodes leave alone."""
        self._seed = seed
        self._numbers = itertools.count(1)
        self._addresses = itertools.count(FIRST_FIXED_HOST)

    @property
    def overlays(self) -> list[Network]:
        return [network for network in self.networks if not network.host]

    def networks_on(self, host: str) -> list[Network]:
        return [network for network in self.networks if network.host in {"", host}]

    def members(self, network: Network) -> list[Container]:
        return [member for member in self.containers if network.name in member.endpoints]

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def new_name(self, stem: str) -> str:
        return f"{name_prefix(self._seed)}{stem}{next(self._numbers)}"

    def new_address(self, network: Network) -> dict:
        return {"IPv4Address": f"{network.subnet}.{next(self._addresses)}"}

    def add(self, action: Action, host: str, socket: str = "", **fields: Any) -> None:
        drawn = self.pick(SOCKETS)
        # The engine's own socket does not know the swarm's IDs.
        if "<" in str(fields):
            drawn = SWARM
        self.steps.append(Step(action, host, socket or drawn, **fields))

    def observe(self) -> None:
        """Take a snapshot after the last step."""
        containers = self.containers + self.composed
        running = sorted(container.name for container in containers if container.is_running)
        self.steps[-1] = replace(self.steps[-1], running=tuple(running))

    def reference(self, network: Network, *forms: str) -> str:
        """Return a network's name, or sometimes one of the given forms of its ID."""
        return f"<{self.pick(forms)}:{network.name}>" if self.chance(0.25) else network.name

    def create_network(self, host: str = "", *, name: str = "", is_plain: bool = False) -> Network:
        """Create a bridge on ``host``, or an overlay. A plain one has a subnet and a way out."""
        network = Network(name or self.new_name("bridge" if host else "overlay"), host, "")
        body: dict = {"Driver": "bridge"} if host else {"Driver": "overlay", "Attachable": True}
        if host or is_plain or self.chance(0.5):
            network.subnet = f"10.{100 + self._seed % GROUP_SIZE}.{next(self._numbers)}"
            pool = {"Subnet": f"{network.subnet}.0/24"}
            if self.chance(0.3):
                pool["IPRange"] = f"{network.subnet}.0/25"
            if self.chance(0.3):
                pool["Gateway"] = f"{network.subnet}.254"
            body["IPAM"] = {"Driver": "default", "Config": [pool]}
        if not is_plain and self.chance(0.25):
            body["Internal"] = True
        if self.chance(0.4):
            body["Labels"] = {"team": "shop"}
        socket = "" if host else SWARM
        self.add(Action.CREATE_NETWORK, host or MANAGER, socket, network=network.name, body=body)
        self.networks.append(network)
        return network

    def remove_network(self, network: Network, reference: str = "") -> None:
        host, socket = (network.host, "") if network.host else (MANAGER, SWARM)
        self.add(Action.REMOVE_NETWORK, host, socket, network=reference or network.name)
        self.networks.remove(network)

    def settings(self, network: Network) -> dict:
        """Draw the settings of an endpoint."""
        settings: dict = {}
        if self.chance(0.5):
            settings["Aliases"] = self.random.sample(ALIASES, self.pick([1, 1, 2]))
        if network.subnet and self.chance(0.3):
            settings["IPAMConfig"] = self.new_address(network)
        if self.members(network) and self.chance(0.25):
            settings["Links"] = [f"{self.pick(self.members(network)).name}:{self.pick(ALIASES)}"]
        if self.chance(0.2):
            settings["GwPriority"] = self.pick([-1, 1, 2])
        if self.chance(0.2):
            settings["DriverOpts"] = {_DRIVER_OPTION + "ifname": f"lan{next(self._numbers)}"}
        elif self.chance(0.15):
            settings["DriverOpts"] = {_DRIVER_OPTION + "sysctls": "net.ipv4.conf.IFNAME.tag=7"}
        return settings

    def create(self, host: str, endpoints: dict[str, dict], *, crashes: bool = False) -> Container:
        policy = "always" if crashes else self.pick(["no", "always", "always", "unless-stopped"])
        container = Container(self.new_name(self.pick("ccC")), host, policy, dict(endpoints))
        for settings in endpoints.values():
            if self.chance(0.5):
                suffix = bytes([self._seed % GROUP_SIZE, next(self._numbers)])
                settings["MacAddress"] = FIXED_MAC + suffix.hex(":")
        body = {"endpoints": endpoints, "policy": policy}
        if crashes:
            body["crashes"] = True
        if self.chance(0.3):
            body["port"] = 10000 + self._seed % GROUP_SIZE * 1000 + next(self._numbers)
        if self.chance(0.2):
            body["hostname"] = self.new_name("host")
        self.add(Action.CREATE, host, container=container.name, body=body)
        self.containers.append(container)
        return container

    def run(self, host: str, *networks: Network) -> Container:
        endpoints = {network.name: self.settings(network) for network in networks}
        container = self.create(host, endpoints)
        self.start(container)
        return container

    def command(self, action: Action, container: Container, **fields: Any) -> None:
        self.add(action, container.host, container=container.name, **fields)

    def start(self, container: Container) -> None:
        if not container.is_running:
            self.command(Action.START, container)
            container.is_running = True

    def stop(self, container: Container) -> None:
        if container.is_running:
            self.command(Action.STOP, container)
            container.is_running = False

    def restart(self, container: Container) -> None:
        self.command(Action.RESTART, container)
        container.is_running = True

    def remove(self, container: Container) -> None:
        self.command(Action.REMOVE, container)
        self.containers.remove(container)

    def connect(self, container: Container, network: Network, **chosen: Any) -> None:
        settings = self.settings(network) | chosen
        # Docker resolves an overlay's ID only for a container that runs.
        reference = self.reference(network, "id") if container.is_running else network.name
        # The engine's own socket ignores new settings for an existing endpoint, a listed loss.
        is_repeated = network.name in container.endpoints and not container.is_running
        socket = SWARM if is_repeated else ""
        self.command(Action.CONNECT, container, socket=socket, network=reference, body=settings)
        container.endpoints[network.name] = settings

    def disconnect(self, container: Container, network: Network) -> None:
        """Add the step, but leave it to the caller to replace or delete the endpoint."""
        is_running = container.is_running
        reference = self.reference(network, "id", "prefix") if is_running else network.name
        body = {"Force": self.chance(0.3)}
        self.command(Action.DISCONNECT, container, network=reference, body=body)
