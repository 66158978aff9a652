"""The output of ``ls``, ``ps`` and ``inspect`` for nodes, networks and services.

This module must not import click, which takes longer to load than these frequent commands take to
run. ``main`` calls it directly when no options are given.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from swarm.contract import AGENT_VERSION_LABEL, CLONE_PREFIX, REFUSED_PREFIX
from swarmctl.cli.api import NODE_INFO, SWARM_INFO, Api, path
from swarmctl.cli.printing import compat_output as legacy
from swarmctl.cli.printing.output import (
    Labels,
    ListOptions,
    Row,
    columns,
    go_time,
    natural,
    print_objects,
    print_properties,
    short_image,
    show_ports,
)
from swarmctl.cli.printing.tasks import ENDED, print_tasks

_NODE_COLUMNS: Final = columns(
    "ID", "Hostname", "Status", "Availability", "ManagerStatus", "EngineVersion"
)
_NETWORK_COLUMNS: Final = columns("ID", "Name", "Driver", "Scope", ID="NETWORK ID")
_SERVICE_COLUMNS: Final = columns("ID", "Name", "Mode", "Replicas", "Image", "Ports")
_ISSUER: Final = ("CertIssuerSubject", "CertIssuerPublicKey")
_DEFAULT: Final = ListOptions()


# Nodes


def list_nodes(api: Api, options: ListOptions = _DEFAULT) -> None:
    info = NODE_INFO if options.form == "table" else SWARM_INFO  # only TLSStatus needs the cluster
    nodes, about = api.get(path("nodes", filters=options.filters), info)
    own_id, cluster = about["Swarm"]["NodeID"], about["Swarm"].get("Cluster", {})
    rows = [
        {
            "ID": f"{each['ID']} *" if each["ID"] == own_id and options.is_table else each["ID"],
            "Self": each["ID"] == own_id,
            "Hostname": hostname(each),
            "Status": each["Status"]["State"].capitalize(),
            "Availability": each["Spec"]["Availability"].capitalize(),
            "ManagerStatus": _manager_status(each),
            "TLSStatus": _tls_status(each, cluster),
            "EngineVersion": _engine_version(each),
            "OverswarmVersion": _overswarm_version(each),
            "Message": each["Status"].get("Message", ""),
        }
        for each in sorted(nodes, key=lambda each: natural(hostname(each)))
    ]
    explain = any(
        row["Status"] == "Disconnected" or row["Message"].startswith((REFUSED_PREFIX, CLONE_PREFIX))
        for row in rows
    )
    options.print(rows, _NODE_COLUMNS | (columns("Message") if explain else {}))


def show_nodes(api: Api, names: Sequence[str], *, form: str = "", pretty: bool = False) -> None:
    if not pretty:
        print_objects([find_node(api, name) for name in names], form=form, kind="Node")
        return
    for each in [find_node(api, name, networks=1) for name in names]:
        print_properties(
            [
                ("ID", each["ID"]),
                ("Hostname", hostname(each)),
                ("Joined at", go_time(each["CreatedAt"])),
                ("State", each["Status"]["State"].capitalize()),
                ("Message", each["Status"].get("Message", "")),
                ("Availability", each["Spec"]["Availability"].capitalize()),
                ("Address", each["Status"].get("Addr", "")),
                ("Role", each["Spec"]["Role"]),
                ("Manager status", _manager_status(each)),
                ("Engine version", _engine_version(each)),
                ("Overswarm", _overswarm_version(each)),
                *(("Label", f"{key}={value}") for key, value in each["Spec"]["Labels"].items()),
                *(
                    (f"Address on {name}", ", ".join(addresses))
                    for name, addresses in each["NetworkAddresses"].items()
                ),
            ]
        )


def hostname(node: Row) -> str:
    """Return the node's host name, which is empty before its first session."""
    name: str = node["Description"].get("Hostname", "")
    return name


def find_node(api: Api, name: str, **query: object) -> Any:
    """Fetch a node by name or ID. The name ``self`` refers to this host's node."""
    if name == "self":
        name = api.get(NODE_INFO)["Swarm"]["NodeID"]
    return api.get(path("nodes", name, **query))


def _manager_status(node: Row) -> str:
    status = node.get("ManagerStatus")
    if status is None:
        return ""
    return "Leader" if status.get("Leader") else status["Reachability"].capitalize()


def _engine_version(node: Row) -> str:
    version: str = node["Description"].get("Engine", {}).get("EngineVersion", "")
    return version


def _overswarm_version(node: Row) -> str:
    labels = node["Description"].get("Engine", {}).get("Labels", {})
    return str(labels.get(AGENT_VERSION_LABEL, ""))


def _tls_status(node: Row, cluster: Row) -> str:
    """Return the TLS STATUS column, which shows whether a node uses the current root CA."""
    info, expected = node["Description"].get("TLSInfo", {}), cluster.get("TLSInfo", {})
    if not info.get("TrustRoot"):
        return "Unknown"
    compared = _ISSUER if cluster.get("RootRotationInProgress") else (*_ISSUER, "TrustRoot")
    is_ready = all(info.get(name) == expected.get(name) for name in compared)
    return "Ready" if is_ready else "Needs Rotation"


# Networks


def list_networks(api: Api, options: ListOptions = _DEFAULT) -> None:
    rows = [
        {
            "ID": options.id(each["Id"]),
            "Name": each["Name"],
            "Driver": each["Driver"],
            "Scope": "swarm",
            "IPv4": "true",
            "IPv6": str(each["EnableIPv6"]).lower(),
            "Internal": str(each["Internal"]).lower(),
            "Labels": Labels(each["Labels"]),
            "CreatedAt": go_time(each["Created"]),
        }
        for each in swarm_networks(api, options.filters)
    ]
    options.print(rows, _NETWORK_COLUMNS)


def show_networks(api: Api, names: Sequence[str], *, form: str = "", verbose: bool = False) -> None:
    query = {"scope": "swarm", "verbose": int(verbose)}
    networks = [api.get(path("networks", name, **query)) for name in names]
    print_objects(networks, form=form, kind="Network")


def swarm_networks(api: Api, filters: Mapping[str, Sequence[str]]) -> list[Row]:
    """Return the swarm-scoped networks, sorted by name. A worker returns only those it uses."""
    found = api.get(path("networks", filters={"scope": ["swarm"], **filters}))
    ours = (each for each in found if each["Scope"] == "swarm")
    return sorted(ours, key=lambda each: natural(each["Name"]))


# Services


def list_services(api: Api, options: ListOptions = _DEFAULT) -> None:
    services = api.get(path("services", status=1, filters=options.filters))
    rows = [
        {
            "ID": options.id(each["ID"]),
            "Name": each["Spec"]["Name"],
            "Mode": _mode(each),
            "Replicas": _replicas(each),
            "Image": short_image(_image(each)),
            "Ports": show_ports(
                _with_addresses(each, each["Endpoint"].get("Ports", ())), "ingress"
            ),
        }
        for each in sorted(services, key=lambda each: natural(each["Spec"]["Name"]))
    ]
    options.print(rows, _SERVICE_COLUMNS)


def list_tasks(
    api: Api, names: Sequence[str], options: ListOptions = _DEFAULT, *, resolve: bool = True
) -> None:
    """Print the tasks of services."""
    tasks, nodes = api.get(path("tasks", filters={"service": names}), "/nodes")
    publishing = [each for each in tasks if each["Status"].get("PortStatus", {}).get("Ports")]
    if publishing:
        ids = sorted({each["ServiceID"] for each in publishing})
        services = {each["ID"]: each for each in api.get(path("services", filters={"id": ids}))}
        for each in (task for task in publishing if task["ServiceID"] in services):
            _with_addresses(services[each["ServiceID"]], each["Status"]["PortStatus"]["Ports"])
    if options.quiet and not legacy.is_selected():  # docker then prints whole ids
        options = ListOptions(options.filters, options.form, no_trunc=True, quiet=True)
    print_tasks(tasks, {each["ID"]: hostname(each) for each in nodes}, options, resolve=resolve)


def show_services(api: Api, names: Sequence[str], *, form: str = "", pretty: bool = False) -> None:
    defaults = int(not legacy.is_selected())
    services = [api.get(path("services", name, insertDefaults=defaults)) for name in names]
    ids = [each["ID"] for each in services]
    tasks, nodes = api.get(path("tasks", filters={"service": ids}), "/nodes")
    for each in services:
        own_tasks = [task for task in tasks if task["ServiceID"] == each["ID"]]
        # Docker does not have this field.
        each["Endpoint"]["SourceAddress"] = source_address(each, own_tasks, nodes)
        _with_addresses(each, each["Endpoint"].get("Ports", ()))
        if placement := each["Spec"]["TaskTemplate"].get("Placement"):
            # The API omits a zero, but scripts expect this command to print it.
            placement.setdefault("MaxReplicas", 0)
        if legacy.is_selected():
            legacy.add_zero_durations(each["Spec"])
    if not pretty:
        print_objects(services, form=form, kind="Service")
        return
    networks = {each["Id"]: each["Name"] for each in swarm_networks(api, {})}
    for each in services:
        _print_pretty(each, lambda network_id: networks.get(network_id, network_id))


def _with_addresses(service: Row, ports: Sequence[dict[str, Any]]) -> Sequence[Row]:
    """Add ``Addresses`` and ``Clients`` to the ports that the service's labels restrict."""
    spec, families = service["Spec"], ("overswarm.publish", "overswarm.clients")
    if any(key.startswith(families) for key in spec.get("Labels") or ()):
        from swarmctl.cli.port_labels import clients_of, published_on  # slow to import

        chosen = {
            (each["Protocol"], each.get("PublishedPort"))
            for each in spec.get("EndpointSpec", {}).get("Ports") or ()
        }
        for port in ports:
            is_chosen = (port["Protocol"], port.get("PublishedPort")) in chosen
            in_spec = port if is_chosen else {**port, "PublishedPort": 0}
            if addresses := published_on(spec["Labels"], in_spec):
                port["Addresses"] = addresses
            if (clients := clients_of(spec["Labels"], in_spec)) is not None:
                port["Clients"] = clients
    return ports


def _addressing(labels: Mapping[str, str]) -> Iterable[tuple[str, str]]:
    from swarm.settings.addressing import parse_lenient

    settings = parse_lenient(labels)
    for slot, addresses in sorted(settings.slots.items()):
        yield f"Address of slot {slot}", ", ".join(map(str, addresses))
    if settings.early:
        yield "Tasks in DNS", "before they are healthy"
    for (name, protocol), number in settings.named_ports.items():
        yield "SRV record", f"_{name}._{protocol}, port {number}"


def _runs(job: Row) -> Iterable[tuple[str, str]]:
    """Yield (name, value) pairs that describe the last and next runs of a scheduled job."""
    if "NextExecution" not in job and not job.get("Paused"):
        return
    started = go_time(job["LastExecution"]) if "LastExecution" in job else "never"
    yield "Running since" if job.get("Running") else "Last run", started
    yield "Last result", job.get("LastResult", "")
    yield "Last error", job.get("LastError", "")
    yield "Next run", "paused" if job.get("Paused") else go_time(job["NextExecution"])
    yield "Last success", go_time(job["LastSuccess"]) if "LastSuccess" in job else ""


def _replicas(service: Row) -> str:
    status, mode = service["ServiceStatus"], service["Spec"]["Mode"]
    text = f"{status['RunningTasks']}/{status['DesiredTasks']}"
    if not _mode(service).endswith("job"):
        most = service["Spec"]["TaskTemplate"].get("Placement", {}).get("MaxReplicas")
        shows_limit = most and "Replicated" in mode and not legacy.is_selected()
        return f"{text} (max {most} per node)" if shows_limit else text
    total = status["DesiredTasks"] + status["CompletedTasks"]
    total = mode.get("ReplicatedJob", {}).get("TotalCompletions", total)
    return f"{text} ({status['CompletedTasks']}/{total} completed)"


def _mode(service: Row) -> str:
    """Return the service's mode as ``docker service ls`` shows it, such as ``replicated job``."""
    name = next(iter(service["Spec"]["Mode"]), "")
    return re.sub("(?<=[a-z])(?=[A-Z])", "-" if legacy.is_selected() else " ", name).lower()


def _image(service: Row) -> str:
    """Return the image, or the program of a service without an image."""
    image: str = service["Spec"]["TaskTemplate"].get("ContainerSpec", {}).get("Image", "")
    return image


def _print_pretty(service: Row, network_name: Callable[[str], str]) -> None:
    spec, endpoint = service["Spec"], service["Endpoint"]
    ports = endpoint.get("Ports", ())
    print_properties(
        [
            ("ID", service["ID"]),
            ("Name", spec["Name"]),
            *(
                ("Label", f"{key}={'; '.join(value.splitlines())}")
                for key, value in sorted(spec["Labels"].items())
            ),
            ("Service mode", _mode(service)),
            ("Replicas", str(spec["Mode"].get("Replicated", {}).get("Replicas", ""))),
            ("Runs", _image(service)),
            *_runs(service.get("JobStatus", {})),
            (
                "Networks",
                ", ".join(
                    network_name(each["Target"])
                    for each in spec["TaskTemplate"].get("Networks", ())
                ),
            ),
            ("Endpoint mode", spec.get("EndpointSpec", {}).get("Mode", "vip")),
            *(
                ("Virtual address", f"{each['Addr']} on {network_name(each['NetworkID'])}")
                for each in endpoint.get("VirtualIPs", ())
            ),
            *_addressing(spec["Labels"]),
            ("Published", show_ports(ports, "ingress")),
            ("Client address", show_source_address(endpoint["SourceAddress"])),
            ("Published on hosts", show_ports(ports, "host")),
            *(
                (
                    f"Clients of {port.get('PublishedPort', 0)}/{port['Protocol']}",
                    ", ".join(port["Clients"]) or "none",
                )
                for port in ports
                if "Clients" in port
            ),
        ]
    )


def source_address(service: Row, tasks: Iterable[Row], nodes: Iterable[Row]) -> dict[str, Any]:
    """Describe whether the routing mesh preserves client addresses for a service's tasks.

    Docker engines replace the client's address with their own, both when a client connects to them
    and when the task runs on them.

    Returns:
        A dictionary whose ``Client`` is ``kept`` or ``partly``. In the latter case, it also names
        the engines. It is empty if the service has no port in the routing mesh.
    """
    ports = service["Endpoint"].get("Ports", ())
    if not any(port["PublishMode"] == "ingress" for port in ports):
        return {}
    engines = {each["ID"]: hostname(each) or each["ID"] for each in nodes if _is_engine(each)}
    if not engines:
        return {"Client": "kept"}
    task_nodes = {each.get("NodeID") for each in tasks if each["DesiredState"] not in ENDED}
    return {
        "Client": "partly",
        "TasksOnEngines": sorted(engines[node_id] for node_id in task_nodes & engines.keys()),
        "EntriesByEngines": sorted(engines.values()),
    }


def show_source_address(address: Row) -> str:
    if not address or address["Client"] == "kept":
        return str(address.get("Client", ""))
    engines = ", ".join(address["EntriesByEngines"])
    text = f"kept, except for clients that connect to the Docker engines {engines}"
    tasks = ", ".join(address["TasksOnEngines"])
    return f"{text}, and for tasks on {tasks}" if tasks else text


def _is_engine(node: Row) -> bool:
    """Return whether a node is a Docker engine in swarm mode, without Overswarm."""
    engine = node["Description"].get("Engine", {})
    return bool(engine) and AGENT_VERSION_LABEL not in engine.get("Labels", {})


VIEWS: Final[Mapping[tuple[str, ...], Callable[[Api], None]]] = {
    ("node", "ls"): list_nodes,
    ("network", "ls"): list_networks,
    ("service", "ls"): list_services,
}
"""Commands that take no arguments and can run without click."""

VIEWS_OF: Final[Mapping[tuple[str, ...], Callable[[Api, Sequence[str]], None]]] = {
    ("node", "inspect"): show_nodes,
    ("network", "inspect"): show_networks,
    ("service", "inspect"): show_services,
    ("service", "ps"): list_tasks,
}
"""Commands that take object names as arguments and can run without click."""
