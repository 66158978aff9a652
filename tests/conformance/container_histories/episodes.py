"""Short sequences of commands, of which histories consist."""

from __future__ import annotations

from conformance.container_histories.draft import Container, Draft, Network
from conformance.container_histories.model import (
    ALIASES,
    CLOSED_NETWORK,
    HOSTS,
    MANAGER,
    SWARM,
    Action,
)
from swarmctl.lab.engine import IMAGE


def run(draft: Draft) -> None:
    host = draft.pick(HOSTS)
    if draft.chance(0.25):
        container = draft.create(host, {"bridge": {}})
        draft.start(container)
        draft.connect(container, draft.pick(draft.overlays))
    else:
        draft.run(host, *draft.random.sample(draft.networks_on(host), draft.pick([1, 2])))


def change_membership(draft: Draft) -> None:
    """Connect a container to a network or disconnect it, while it runs or is stopped."""
    container = draft.pick(draft.containers)
    network = draft.pick(draft.networks_on(container.host))
    if network.name == next(iter(container.endpoints)):
        # Docker cannot start a container that has left its first overlay for good.
        draft.start(container)
        draft.disconnect(container, network)
        draft.observe()
        draft.connect(container, network)
        return
    if draft.chance(0.3):
        draft.stop(container)
    if network.name in container.endpoints:
        draft.disconnect(container, network)
        del container.endpoints[network.name]
    else:
        draft.connect(container, network)
    draft.start(container)


def connect_again(draft: Draft) -> None:
    """Give a created or stopped container new settings on an overlay that it already has."""
    network = draft.pick(draft.overlays)
    if draft.members(network) and draft.chance(0.6):
        container = draft.pick(draft.members(network))
        draft.stop(container)
    else:
        container = draft.create(draft.pick(HOSTS), {network.name: draft.settings(network)})
    draft.connect(container, network, Aliases=[draft.pick(ALIASES)])
    draft.observe()
    draft.start(container)


def rename(draft: Draft) -> None:
    """Rename a stopped container. Docker cannot rename one that runs on an overlay."""
    container, name = draft.pick(draft.containers), draft.new_name("renamed")
    draft.stop(container)
    draft.command(Action.RENAME, container, body={"name": name})
    container.name = name
    draft.start(container)


def refuse_connection(draft: Draft) -> None:
    """Connect a running container to a network that is closed or missing, or that it is on."""
    container = draft.pick(draft.containers)
    draft.start(container)
    own = [network.name for network in draft.overlays if network.name in container.endpoints]
    name = draft.pick([CLOSED_NETWORK, CLOSED_NETWORK, "missing", *own])
    settings = {"Aliases": [draft.pick(ALIASES)]}
    draft.command(Action.CONNECT, container, network=name, body=settings, is_refused=True)


def refuse_address(draft: Draft) -> None:
    """Connect a running container with an address that another one has."""
    first, second = draft.overlays[:2]
    address = draft.new_address(first)
    outsiders = [other for other in draft.containers if first.name not in other.endpoints]
    container = draft.pick(outsiders) if outsiders else draft.run(draft.pick(HOSTS), second)
    draft.start(container)
    draft.start(draft.create(draft.pick(HOSTS), {first.name: {"IPAMConfig": address}}))
    settings = {"IPAMConfig": address}
    draft.command(Action.CONNECT, container, network=first.name, body=settings, is_refused=True)


def refuse_network_change(draft: Draft) -> None:
    """Remove an overlay that is in use, create it twice, or disconnect a stranger from it."""
    network = draft.pick(draft.overlays)
    keep_in_use(draft, network, draft.pick(HOSTS))
    refused = {"network": network.name, "is_refused": True}
    outsiders = [other for other in draft.containers if network.name not in other.endpoints]
    if outsiders and draft.chance(0.4):
        draft.command(Action.DISCONNECT, draft.pick(outsiders), **refused)
    elif draft.chance(0.6):
        draft.add(Action.REMOVE_NETWORK, MANAGER, SWARM, **refused)
    else:
        body = {"Driver": draft.pick(["overlay", "bridge"])}
        draft.add(Action.CREATE_NETWORK, MANAGER, SWARM, body=body, **refused)


def link_on_bridge(draft: Draft) -> None:
    """Give a container a link on a bridge, whose alias may also exist on an overlay."""
    client = draft.pick(draft.containers)
    bridge = draft.create_network(client.host)
    neighbours = [other for other in draft.containers if other.host == client.host]
    neighbours.remove(client)
    if neighbours:
        target = draft.pick(neighbours)
        draft.connect(target, bridge)
    else:
        target = draft.run(client.host, bridge)
    links = [f"{target.name}:{alias}" for alias in draft.random.sample(ALIASES, 2)]
    draft.connect(client, bridge, Links=links)


def name_bridge_like_id(draft: Draft) -> None:
    """Use and remove a bridge whose name is the beginning of an unused overlay's ID."""
    container = draft.pick(draft.containers)
    overlay = draft.create_network()
    bridge = draft.create_network(container.host, name=f"<prefix:{overlay.name}>")
    if draft.chance(0.5):
        draft.command(Action.CONNECT, container, network=bridge.name)
        draft.observe()
        draft.command(Action.DISCONNECT, container, network=bridge.name)
    draft.remove_network(bridge)
    draft.observe()
    draft.remove_network(overlay, draft.reference(overlay, "id", "prefix"))


def replace_network(draft: Draft) -> None:
    """Remove a stopped container's overlay, and create it again."""
    network = draft.create_network()
    creation = draft.steps[-1]
    container = draft.run(draft.pick(HOSTS), network)
    draft.stop(container)
    draft.remove_network(network, draft.reference(network, "id", "prefix"))
    draft.steps.append(creation)
    draft.networks.append(network)
    draft.command(Action.START_ON_NEW_NETWORK, container, socket=SWARM)
    container.is_running = True


def compose(draft: Draft) -> None:
    """Start a project with a network of its own and a shared overlay, and then change it."""
    host, shared, name = draft.pick(HOSTS), draft.pick(draft.overlays), draft.new_name("project")
    has_overlay = host == MANAGER and draft.chance(0.5)
    service = {"image": IMAGE, "command": "httpd -f -h /etc", "stop_signal": "KILL"}
    service["restart"] = "always"
    networks = {"default": {}, shared.name: {"aliases": [draft.pick(ALIASES)]}}
    own = {"driver": "overlay", "attachable": True} if has_overlay else {}
    project = {
        "name": name,
        "services": {"web": service | {"networks": networks}, "db": service},
        "networks": {"default": own, shared.name: {"external": True}},
    }
    containers = [Container(f"{name}-{role}-1", host, "always", {}, True) for role in ("web", "db")]
    draft.add(
        Action.COMPOSE,
        host,
        SWARM if has_overlay else "",
        body={"verb": "up -d", "project": project},
    )
    socket = draft.steps[-1].socket
    draft.composed += containers
    draft.observe()
    verbs = ["up -d", "restart web", "up -d --force-recreate web"]
    # On Docker, it is a matter of timing whether "down" removes an overlay.
    verb = draft.pick(verbs if has_overlay else [*verbs, "down", "down"])
    draft.add(Action.COMPOSE, host, socket, body={"verb": verb, "project": project})
    if verb == "down":
        del draft.composed[-len(containers) :]


def keep_in_use(draft: Draft, network: Network, host: str) -> None:
    """Make sure that a container runs on a network, if necessary by starting one on ``host``."""
    members = draft.members(network)
    if any(member.is_running for member in members):
        return
    if local := [member for member in members if member.host == host]:
        draft.start(draft.pick(local))
    else:
        draft.run(host, network)


EPISODES = (
    run,
    change_membership,
    change_membership,
    change_membership,
    connect_again,
    rename,
    refuse_connection,
    refuse_connection,
    refuse_address,
    refuse_network_change,
    link_on_bridge,
    name_bridge_like_id,
    replace_network,
    compose,
)
"""A history draws from these without replacement."""
