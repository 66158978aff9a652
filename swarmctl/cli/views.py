"""The output of ``ls``, ``ps`` and ``inspect`` for nodes, networks and services.

This module must not import click, which takes longer to load than these frequent commands take to
run. ``main`` calls it directly when no options are given.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from swarm.contract import AGENT_VERSION_LABEL
from swarm.errors import NotFoundError
from swarm.status_messages import is_refusal, names_old_version, reports_clone
from swarm.util.port_ranges import MAX_LISTED_PORTS, show_ranges
from swarmctl.cli.api import NODE_INFO, SWARM_INFO, Api, path
from swarmctl.cli.printing.output import (
    Labels,
    ListOptions,
    Row,
    columns,
    print_objects,
    print_properties,
    short_image,
    show_ports,
)
from swarmctl.cli.printing.tasks import ENDED, print_tasks
from swarmctl.text import go_time, natural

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
    own_id = about["Swarm"]["NodeID"]
    cluster = about["Swarm"].get("Cluster", {})
    rows = []
    for node in sorted(nodes, key=lambda node: natural(hostname(node))):
        is_self = node["ID"] == own_id
        marker = " *" if is_self and options.is_table else ""
        rows.append(
            {
                "ID": node["ID"] + marker,
                "Self": is_self,
                "Hostname": hostname(node),
                "Status": node["Status"]["State"].capitalize(),
                "Availability": node["Spec"]["Availability"].capitalize(),
                "ManagerStatus": _manager_status(node),
                "TLSStatus": _tls_status(node, cluster),
                "EngineVersion": _engine_version(node),
                "OverswarmVersion": _overswarm_version(node),
                "Message": node["Status"].get("Message", ""),
            }
        )
    explain = any(
        row["Status"] == "Disconnected"
        or is_refusal(row["Message"])
        or reports_clone(row["Message"])
        for row in rows
    )
    extra_columns = columns("Message") if explain else {}
    options.print(rows, _NODE_COLUMNS | extra_columns)


def show_nodes(api: Api, names: Sequence[str], *, form: str = "", pretty: bool = False) -> None:
    if not pretty:
        print_objects([find_node(api, name) for name in names], form=form, kind="Node")
        return
    for node in [find_node(api, name, networks=1) for name in names]:
        print_properties(
            [
                ("ID", node["ID"]),
                ("Hostname", hostname(node)),
                ("Joined at", go_time(node["CreatedAt"])),
                ("State", node["Status"]["State"].capitalize()),
                ("Message", node["Status"].get("Message", "")),
                ("Availability", node["Spec"]["Availability"].capitalize()),
                ("Address", node["Status"].get("Addr", "")),
                ("Role", node["Spec"]["Role"]),
                ("Manager status", _manager_status(node)),
                ("Engine version", _engine_version(node)),
                ("Overswarm", _overswarm_version(node)),
                *(("Label", f"{key}={value}") for key, value in node["Spec"]["Labels"].items()),
                *(
                    (f"Address on {name}", ", ".join(addresses))
                    for name, addresses in node["NetworkAddresses"].items()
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
    info = node["Description"].get("TLSInfo", {})
    expected = cluster.get("TLSInfo", {})
    if not info.get("TrustRoot"):
        return "Unknown"
    compared = _ISSUER if cluster.get("RootRotationInProgress") else (*_ISSUER, "TrustRoot")
    is_ready = all(info.get(name) == expected.get(name) for name in compared)
    return "Ready" if is_ready else "Needs Rotation"


# Networks


def list_networks(api: Api, options: ListOptions = _DEFAULT) -> None:
    rows = [
        {
            "ID": options.id(network["Id"]),
            "Name": network["Name"],
            "Driver": network["Driver"],
            "Scope": "swarm",
            "IPv4": "true",
            "IPv6": str(network["EnableIPv6"]).lower(),
            "Internal": str(network["Internal"]).lower(),
            "Labels": Labels(network["Labels"]),
            "CreatedAt": go_time(network["Created"]),
        }
        for network in swarm_networks(api, options.filters)
    ]
    options.print(rows, _NETWORK_COLUMNS)


def show_networks(api: Api, names: Sequence[str], *, form: str = "", verbose: bool = False) -> None:
    query = {"scope": "swarm", "verbose": int(verbose)}
    networks = [api.get(path("networks", name, **query)) for name in names]
    if not verbose and "Status" not in form:
        # Scripts compare this output to detect changed networks, but the address counts change
        # with every task in the swarm.
        for network in networks:
            network.pop("Status", None)
    print_objects(networks, form=form, kind="Network")


def swarm_networks(api: Api, filters: Mapping[str, Sequence[str]]) -> list[Row]:
    """Return the swarm-scoped networks, sorted by name. A worker returns only those it uses."""
    networks = api.get(path("networks", filters={"scope": ["swarm"], **filters}))
    ours = (network for network in networks if network["Scope"] == "swarm")
    return sorted(ours, key=lambda network: natural(network["Name"]))


# Services


def list_services(api: Api, options: ListOptions = _DEFAULT) -> None:
    services = api.get(path("services", status=1, filters=options.filters))
    by_name = sorted(services, key=lambda service: natural(service["Spec"]["Name"]))
    rows = [
        {
            "ID": options.id(service["ID"]),
            "Name": service["Spec"]["Name"],
            "Mode": _mode(service),
            "Replicas": _replicas(service),
            "Image": short_image(_image(service)),
            "Ports": show_ports(
                with_addresses(service, service["Endpoint"].get("Ports", ())), "ingress"
            ),
        }
        for service in by_name
    ]
    headings = _SERVICE_COLUMNS
    if options.is_table:
        for row, service in zip(rows, by_name, strict=True):
            row["Note"] = _old_version(api, service)
        if any(row["Note"] for row in rows):
            headings = headings | columns("Note")
    options.print(rows, headings)


def _old_version(api: Api, service: Row) -> str:
    """Return the scheduler's text about an old version that keeps serving, or an empty string."""
    if not names_old_version(service.get("UpdateStatus", {}).get("Message", "")):
        return ""  # A report costs as much as a plan.
    try:
        report = api.get(path("services", service["ID"], "rollout"))
    except NotFoundError:
        return ""
    return str(report.get("oldVersion", {}).get("text", ""))


def list_tasks(
    api: Api, names: Sequence[str], options: ListOptions = _DEFAULT, *, resolve: bool = True
) -> None:
    """Print the tasks of services."""
    tasks, nodes = api.get(path("tasks", filters={"service": names}), "/nodes")
    publishing = [task for task in tasks if task["Status"].get("PortStatus", {}).get("Ports")]
    if publishing:
        ids = sorted({task["ServiceID"] for task in publishing})
        listed = api.get(path("services", filters={"id": ids}))
        services = {service["ID"]: service for service in listed}
        for task in publishing:
            if task["ServiceID"] in services:
                with_addresses(services[task["ServiceID"]], task["Status"]["PortStatus"]["Ports"])
    if options.quiet:  # Like docker, print full IDs.
        options = ListOptions(options.filters, options.form, no_trunc=True, quiet=True)
    print_tasks(tasks, {node["ID"]: hostname(node) for node in nodes}, options, resolve=resolve)


def show_services(api: Api, names: Sequence[str], *, form: str = "", pretty: bool = False) -> None:
    services = [api.get(path("services", name, insertDefaults=1)) for name in names]
    ids = [service["ID"] for service in services]
    tasks, nodes = api.get(path("tasks", filters={"service": ids}), "/nodes")
    for service in services:
        own_tasks = [task for task in tasks if task["ServiceID"] == service["ID"]]
        # Docker does not have this field.
        service["Endpoint"]["SourceAddress"] = source_address(service, own_tasks, nodes)
        with_addresses(service, service["Endpoint"].get("Ports", ()))
        if placement := service["Spec"]["TaskTemplate"].get("Placement"):
            # The API omits a zero, but scripts expect this command to print it.
            placement.setdefault("MaxReplicas", 0)
    if not pretty:
        print_objects(services, form=form, kind="Service")
        return
    networks = {network["Id"]: network["Name"] for network in swarm_networks(api, {})}
    for service in services:
        _print_pretty(service, lambda network_id: networks.get(network_id, network_id))


def with_addresses(service: Row, ports: Sequence[dict[str, Any]]) -> Sequence[Row]:
    """Add ``Addresses`` and ``Clients`` to the ports that the service's labels restrict."""
    spec = service["Spec"]
    prefixes = ("overswarm.publish", "overswarm.clients")
    if any(key.startswith(prefixes) for key in spec.get("Labels") or ()):
        from swarmctl.cli.port_labels import clients_of, published_on  # slow to import

        chosen = {
            (config["Protocol"], config.get("PublishedPort"))
            for config in spec.get("EndpointSpec", {}).get("Ports") or ()
        }
        for port in ports:
            is_chosen = (port["Protocol"], port.get("PublishedPort")) in chosen
            in_spec = port if is_chosen else {**port, "PublishedPort": 0}
            if addresses := published_on(spec["Labels"], in_spec):
                port["Addresses"] = addresses
            clients = clients_of(spec["Labels"], in_spec)
            if clients is not None:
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


def _runs(job: Row, *, is_stopped: bool) -> Iterable[tuple[str, str]]:
    """Yield (name, value) pairs that describe the last and next runs of a scheduled job."""
    if "NextExecution" not in job and not job.get("Paused"):
        return
    started = go_time(job["LastExecution"]) if "LastExecution" in job else "never"
    if job.get("Running") and not is_stopped:
        yield "Running since", started
    else:
        yield "Last run", started
    yield "Last result", job.get("LastResult", "")
    yield "Last error", job.get("LastError", "")
    if job.get("Paused"):
        yield "Next run", "paused"
    elif is_stopped:
        yield "Next run", "none until the job is started"
    else:
        yield "Next run", go_time(job["NextExecution"])
    last_success = go_time(job["LastSuccess"]) if "LastSuccess" in job else ""
    yield "Last success", last_success


def _replicas(service: Row) -> str:
    text = _task_counts(service)
    return f"{text} (stopped)" if service.get("Stopped") else text


def _task_counts(service: Row) -> str:
    status = service["ServiceStatus"]
    mode = service["Spec"]["Mode"]
    text = f"{status['RunningTasks']}/{status['DesiredTasks']}"
    if service.get("Stopped") and "Replicated" in mode:  # It keeps its number of replicas.
        return f"{status['RunningTasks']}/{mode['Replicated'].get('Replicas', 0)}"
    if not _mode(service).endswith("job"):
        limit = service["Spec"]["TaskTemplate"].get("Placement", {}).get("MaxReplicas")
        return f"{text} (max {limit} per node)" if limit and "Replicated" in mode else text
    total = status["DesiredTasks"] + status["CompletedTasks"]
    total = mode.get("ReplicatedJob", {}).get("TotalCompletions", total)
    return f"{text} ({status['CompletedTasks']}/{total} completed)"


def _mode(service: Row) -> str:
    """Return the service's mode as ``docker service ls`` shows it, such as ``replicated job``."""
    name = next(iter(service["Spec"]["Mode"]), "")
    return re.sub("(?<=[a-z])(?=[A-Z])", " ", name).lower()


def _image(service: Row) -> str:
    """Return the image, or the program of a service without an image."""
    image: str = service["Spec"]["TaskTemplate"].get("ContainerSpec", {}).get("Image", "")
    return image


def _print_pretty(service: Row, network_name: Callable[[str], str]) -> None:
    spec = service["Spec"]
    endpoint = service["Endpoint"]
    ports = endpoint.get("Ports", ())
    properties = [("ID", service["ID"]), ("Name", spec["Name"])]
    for key, value in sorted(spec["Labels"].items()):
        properties.append(("Label", f"{key}={'; '.join(value.splitlines())}"))
    attachments = spec["TaskTemplate"].get("Networks", ())
    properties += [
        ("Service mode", _mode(service)),
        ("Replicas", str(spec["Mode"].get("Replicated", {}).get("Replicas", ""))),
        ("State", "stopped" if service.get("Stopped") else ""),
        ("Runs", _image(service)),
        *_runs(service.get("JobStatus", {}), is_stopped=service.get("Stopped", False)),
        ("Networks", ", ".join(network_name(attachment["Target"]) for attachment in attachments)),
        ("Endpoint mode", spec.get("EndpointSpec", {}).get("Mode", "vip")),
    ]
    for vip in endpoint.get("VirtualIPs", ()):
        network = network_name(vip["NetworkID"])
        properties.append(("Virtual address", f"{vip['Addr']} on {network}"))
    properties += [
        *_addressing(spec["Labels"]),
        ("Published", show_ports(ports, "ingress")),
        ("Client address", show_source_address(endpoint["SourceAddress"])),
        ("Published on hosts", show_ports(ports, "host")),
    ]
    print_properties([*properties, *_clients(ports)])


def _clients(ports: Sequence[Row]) -> list[tuple[str, str]]:
    """Return the allowlist of each port, or of each range if the service has very many ports."""
    rows = []
    groups: dict[str, list[tuple[int, str]]] = {}
    for port in ports:
        if "Clients" not in port:
            continue
        clients = ", ".join(port["Clients"]) or "none"
        number = port.get("PublishedPort", 0)
        if len(ports) > MAX_LISTED_PORTS:
            groups.setdefault(clients, []).append((number, port["Protocol"]))
        else:
            rows.append((f"Clients of {number}/{port['Protocol']}", clients))
    for clients, members in groups.items():
        rows += [(f"Clients of {text}", clients) for text in show_ranges(members)]
    return rows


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
    engines = {node["ID"]: hostname(node) or node["ID"] for node in nodes if _is_engine(node)}
    if not engines:
        return {"Client": "kept"}
    task_nodes = {task.get("NodeID") for task in tasks if task["DesiredState"] not in ENDED}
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
