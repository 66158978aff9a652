"""What the probes should find, if the API describes the containers correctly."""

from __future__ import annotations

from conformance.container_histories.facts import Facts, Key, without_ids
from conformance.container_histories.testbed import OUTSIDE


def implied_by(snapshot: dict) -> Facts:
    """Return the right answer to each lookup and request; None if there should be none."""
    snapshot = without_ids(snapshot)
    containers = snapshot["containers"]
    implied: Facts = {Key("published", name): None for name in snapshot["published"]}
    for name, container in containers.items():
        if "inside" not in container:
            continue
        listed = snapshot["networks"][container["host"]]["listed"]
        view = _View(container, containers, listed)
        if name in snapshot["published"] and view.has_gateway:
            implied[Key("published", name)] = container["hostname"]
        for question in container["inside"]["answers"]:
            aspect, detail = question.split()
            answer = {"name": view.resolve, "reverse": view.reverse, "reach": view.reach}[aspect]
            implied[Key(aspect, name, detail)] = answer(detail) or None
    return implied


class _View:
    """The networks of one running container."""

    def __init__(self, container: dict, containers: dict, listed: list[dict]) -> None:
        overlays = {network["Name"] for network in listed if network["Scope"] == "swarm"}
        internal = {network["Name"] for network in listed if network["Internal"]}
        endpoints = container["endpoints"]

        def rank(name: str) -> tuple:
            return name not in overlays, -endpoints[name]["GwPriority"], name in internal, name

        self._containers = containers
        self._endpoints = {
            name: endpoints[name]
            for name in sorted(endpoints, key=rank)
            if endpoints[name]["IPAddress"]
        }
        self.has_gateway = bool(self._endpoints.keys() - internal)

    def resolve(self, name: str) -> list[str]:
        """Look a name up: first among the links of all networks, then among their other names."""
        linked, plain = [], []
        for network, endpoint in self._endpoints.items():
            short = name.removesuffix(f".{network}")
            links = dict(reversed(link.split(":")) for link in endpoint["Links"] or ())
            (linked if short in links else plain).append(
                self._bearers(links.get(short, short), network)
            )
        return next(filter(None, linked + plain), [])

    def reverse(self, endpoint: str) -> list[str]:
        peer, network = endpoint.split("/")
        return [f"{peer}.{network}."] if network in self._endpoints.keys() - {"bridge"} else []

    def reach(self, endpoint: str) -> str:
        if endpoint == OUTSIDE:
            return OUTSIDE if self.has_gateway else ""
        peer, network = endpoint.split("/")
        return self._containers[peer]["hostname"] if network in self._endpoints else ""

    def _bearers(self, name: str, network: str) -> list[str]:
        bearers = []
        for peer, container in self._containers.items():
            endpoint = container["endpoints"].get(network)
            if endpoint and endpoint["IPAddress"] and name in (endpoint["DNSNames"] or ()):
                bearers.append(f"{peer}/{network}")
        return sorted(bearers)
