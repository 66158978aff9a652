"""Imports a Docker swarm's objects into the store, and reports the incompatible ones.

This module does no I/O.

There is no list of unsupported features here. Each object passes the checks that the managers apply
when a user creates it, and then the store's own checks for conflicts. At the end, each service is
updated in a transaction that is discarded, and the scheduler plans for the result without acting.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, replace
from typing import Any, Final

from manager.ca.certificates import sign_node_certificate
from manager.cluster.cluster import check_cluster_spec
from manager.cluster.network_spec import (
    OVERLAY,
    canonical,
    canonical_subnet,
    check_network_spec,
    driver_of,
    is_local,
)
from manager.cluster.secrets import check_file
from manager.cluster.service_spec import check_service_spec, service_networks
from manager.cluster.services import ACTIVE, PAUSED, update_service
from manager.migrate import network_defaults
from manager.migrate.bridging import Bridging
from manager.migrate.docker_state import DockerState
from manager.migrate.report import Finding, hostname_of
from manager.migrate.sealing import parse_untrusted
from manager.migrate.unfinished import explain_update, keep_restart_delays
from manager.process.task_reaper import surplus_history
from manager.scheduler.planner import plan_service
from manager.store import StoreObject, TableId, View, holds_addresses, vnis_of
from manager.store.log_format import FORMAT, read_object
from manager.store.state import StoreState
from manager.store.transaction import Transaction, TransactionBatch
from manager.store.undo import UndoLog
from swarm.api import codec
from swarm.api.docker.swarmkit import objects_pb2, types_pb2
from swarm.api.overswarm.v1 import backup_pb2, store_pb2
from swarm.contract import AVAILABILITY_LABEL, PREDEFINED_LABEL, STICKY_LABEL
from swarm.docker.jobs import take_literally
from swarm.docker.network_choice import NetworkChoice
from swarm.docker.network_options import is_overlay_option
from swarm.errors import (
    InvariantError,
    PreconditionError,
    SwarmError,
    UnimplementedError,
    WireError,
)
from swarm.identity.authority import new_key_and_csr
from swarm.model import (
    Cluster,
    Driver,
    IPAMConfig,
    Meta,
    Network,
    NodeRole,
    NodeState,
    Service,
    TaskState,
    Version,
)
from swarm.reports.migration import Code
from swarm.settings import interfaces, policy
from swarm.settings.local_data import is_labelled_sticky, is_sticky, local_volumes

_MESSAGES: Final[dict[TableId, Any]] = {
    TableId.CLUSTER: objects_pb2.Cluster,
    TableId.NODE: objects_pb2.Node,
    TableId.NETWORK: objects_pb2.Network,
    TableId.SERVICE: objects_pb2.Service,
    TableId.TASK: objects_pb2.Task,
    TableId.SECRET: objects_pb2.Secret,
    TableId.CONFIG: objects_pb2.Config,
}
_WITHOUT_TABLE: Final = {
    "volume": ("cluster volumes (CSI)", "remove it with 'docker volume rm'"),
    "resource": ("custom resources", "remove it with the program that created it"),
    "extension": ("extensions", "remove it with the program that created it"),
}
_OLD_INGRESS_LABEL: Final = "com.docker.swarm.internal"
"""The label that marks the ingress network in swarms created before Docker 17.05."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Converted:
    """The result of converting a Docker swarm. ``state`` and ``view`` omit rejected objects.

    ``bridged`` has the names of the networks that were given the option for bridging.
    """

    state: backup_pb2.ClusterState
    view: View
    findings: list[Finding]
    bridged: list[str]


def convert(
    docker: DockerState,
    now: int,
    drained: Collection[str] = (),
    networks: NetworkChoice | None = None,
) -> Converted:
    """Convert a Docker swarm's state. ``now`` is in nanoseconds since the epoch.

    ``drained`` are the IDs of tasks that the migration has stopped. They are replaced, whatever
    their restart condition. ``networks`` helps to decide the networks' kinds and options.

    Raises:
        WireError: the state is malformed, or lacks the cluster or its manager.
    """
    return _Conversion(docker, now, drained).run(networks or NetworkChoice())


class _Conversion:
    """One conversion in progress, with the objects and findings collected so far."""

    def __init__(self, docker: DockerState, now: int, drained: Collection[str]) -> None:
        self._drained = drained
        self._docker = docker
        self._now = now
        self._store = StoreState()
        self._view = View(self._store)
        self._snapshot = store_pb2.StoreSnapshot(format=FORMAT)
        self._findings: list[Finding] = []
        self._refused: set[str] = set()
        self._tasks: dict[str, list[objects_pb2.Task]] = defaultdict(list)  # by service ID

    def run(self, choice: NetworkChoice) -> Converted:
        # Convert each kind of object after the kinds that it refers to.
        for message in self._messages(TableId.CLUSTER):
            network_defaults.apply_to_cluster(message, choice.defaults)
            self._add(TableId.CLUSTER, message, self._check_cluster)
        users = map(self._messages, (TableId.NODE, TableId.SERVICE, TableId.TASK))
        bridging = Bridging(choice, self._docker.node_id, *users)
        for message in self._messages(TableId.NETWORK):
            self._findings += network_defaults.apply_to_network(message, choice.defaults)
            self._findings += bridging.decide(message)
            self._add_network(message)
        self._findings += bridging.unknown_names()
        for table in (TableId.SECRET, TableId.CONFIG):
            for message in self._messages(table):
                self._add(table, message, lambda item: check_file(item.spec))
        for message in self._messages(TableId.NODE):
            self._add_node(message)
        if len(self._view.clusters) != 1 or self._docker.node_id not in self._view.nodes:
            refusals = [found for found in self._findings if found.code is Code.UNSUPPORTED]
            reasons = f" ({refusals[0].problem})" if refusals else ""
            raise WireError(f"Docker's files lack the swarm's settings or this node{reasons}")
        for message in self._messages(TableId.SERVICE):
            take_literally(message.spec)
            take_literally(message.previous_spec)
            self._add(TableId.SERVICE, message, self._check_service)
        self._add_tasks()
        for service in self._view.services.all():
            self._check_progress(service)
            self._note_interface_names(service)
            if service.id not in self._refused:
                self._try_update(service)
                self._note_history(service)
                self._note_volumes(service)
        self._check_rest()
        vnis: list[int] = []
        for network in self._view.networks.all():
            vnis.extend(vnis_of(network.driver_state))
        self._snapshot.last_vni = max(vnis, default=0)
        versions = (record.version for record in self._snapshot.records)
        state = backup_pb2.ClusterState(
            index=max(self._docker.index, *versions),
            snapshot=self._snapshot.SerializeToString(),
            node_id=self._docker.node_id,
        )
        return Converted(
            state=state, view=self._view, findings=self._findings, bridged=bridging.added
        )

    def _messages(self, table: TableId) -> Iterator[Any]:
        for _, data in sorted(self._docker.objects[table.noun].items()):
            yield parse_untrusted(_MESSAGES[table], data)

    def _add_finding(
        self,
        code: Code,
        kind: str,
        object_id: str,
        name: str,
        problem: str,
        advice: str,
        *,
        late_advice: str = "",
    ) -> None:
        finding = Finding(
            code=code,
            kind=kind,
            id=object_id,
            name=name or object_id,
            problem=problem,
            advice=advice,
            late_advice=late_advice,
        )
        self._findings.append(finding)

    # The store

    def _add(
        self, table: TableId, message: Any, check: Callable[[Any], None] | None = None
    ) -> None:
        """Store and validate an object, and record a finding if it has a problem."""
        kind = table.noun
        name = "" if table is TableId.NODE else message.spec.annotations.name
        try:
            item = self._store_object(table, message)
            if check is not None:
                check(item)
        except InvariantError:
            raise
        except SwarmError as error:
            self._refused.add(message.id)
            self._add_finding(
                Code.UNSUPPORTED, kind, message.id, name, str(error), _advice(table, name)
            )
            return
        size = message.spec.ByteSize()
        message.spec.DiscardUnknownFields()
        if message.spec.ByteSize() != size:
            self._add_finding(
                Code.DIFFERENT,
                kind,
                message.id,
                name,
                "it has settings of a newer Docker, which Overswarm does not know",
                "compare the output of 'docker inspect' before and after the migration",
            )

    def _store_object(self, table: TableId, message: Any) -> StoreObject:
        meta = codec.decode(Meta, message.meta)
        created_at = meta.created_at or 0
        updated_at = meta.updated_at or 0
        if not (0 <= created_at < 2**63 and 0 <= updated_at < 2**63):
            raise WireError("its timestamps are out of range")
        message.ClearField("meta")
        data = message.SerializeToString(deterministic=True)
        item = read_object(table, data, (), meta, self._view.networks.get)
        if item.id in self._store.tables[table]:
            raise WireError("it exists twice")
        self._store.change(None, item, 0, UndoLog())
        self._snapshot.records.add(
            table=int(table),
            object=data,
            version=meta.version.index,
            created_at=created_at,
            updated_at=updated_at,
        )
        return item

    def _replace_networks_with_ids(self, attachments: Any) -> None:
        """Replace the embedded networks in attachments with their IDs, as the store does."""
        for attachment in attachments:
            network_id = attachment.network.id
            if network := self._view.networks.get(network_id):
                attachment.network.Clear()
                attachment.network.id = network_id
                if is_local(network.spec):  # Docker stores an --ip here, but the engine allocates.
                    del attachment.addresses[:]

    # The kinds of objects

    def _check_cluster(self, cluster: Cluster) -> None:
        check_cluster_spec(cluster.spec)
        if cluster.fips:
            raise UnimplementedError("swarms that require FIPS mode are not supported")
        if cluster.root_ca.root_rotation is not None:
            self._add_finding(
                Code.UNSETTLED,
                "cluster",
                cluster.id,
                "",
                "the root CA is being replaced",
                "wait until that is complete; nodes that are down block it until they are removed",
            )
            return
        _, request = new_key_and_csr()
        sign_node_certificate(cluster, self._docker.node_id, NodeRole.MANAGER, request, self._now)

    def _add_network(self, message: objects_pb2.Network) -> None:
        annotations = message.spec.annotations
        if annotations.name == "ingress" and _OLD_INGRESS_LABEL in annotations.labels:
            message.spec.ingress = True
        if message.HasField("driver_state") or PREDEFINED_LABEL in annotations.labels:
            for config in message.ipam.configs:  # Docker keeps host bits, as in 10.5.0.1/24
                masked = canonical_subnet(IPAMConfig(subnet=config.subnet, range=config.range))
                config.subnet = masked.subnet
                config.range = masked.range
            self._postpone_policy(message)
            self._add(TableId.NETWORK, message, self._check_network)
            return
        self._add_finding(
            Code.DIFFERENT,
            "network",
            message.id,
            annotations.name,
            "Docker has not allocated it, usually because its subnet overlaps another; "
            "it is left out",
            "create it again with a free subnet",
        )

    def _is_used_on_other_nodes(self, network_id: str) -> bool:
        for task in self._messages(TableId.TASK):
            if task.node_id == self._docker.node_id or _is_stopping(task):
                continue
            if any(attachment.network.id == network_id for attachment in task.networks):
                return True
        return False

    def _postpone_policy(self, message: objects_pb2.Network) -> None:
        """Downgrade a network's enforced policy to audit mode if other nodes use the network.

        Docker ignores the policy label. Enforcing it would cut off the containers on Docker nodes.
        """
        annotations = message.spec.annotations
        is_enforced = policy.mode_of(annotations.labels) is policy.Mode.ENFORCE
        if is_enforced and self._is_used_on_other_nodes(message.id):
            annotations.labels[policy.MODE] = policy.Mode.AUDIT.value
            self._add_finding(
                Code.DIFFERENT,
                "network",
                message.id,
                annotations.name,
                "Docker's nodes cannot enforce its policy, so it is only audited",
                "once all nodes are migrated:"
                f" swarm network update --policy enforce {annotations.name}",
            )

    def _check_network(self, network: Network) -> None:
        spec = network.spec
        driver = spec.driver_config
        if PREDEFINED_LABEL in spec.annotations.labels:
            return
        if driver is not None and driver_of(spec) == OVERLAY:
            # Docker stores any option, and cannot remove one from a network that is in use.
            kept = {key: text for key, text in driver.options.items() if is_overlay_option(key)}
            if ignored := sorted(driver.options.keys() - kept.keys()):
                self._add_finding(
                    Code.DIFFERENT,
                    "network",
                    network.id,
                    spec.annotations.name,
                    f"these options have no effect: {', '.join(ignored)}",
                    "remove them from the scripts and stack files that create this network",
                )
            # The driver of Docker's own ingress network has no name.
            spec = replace(spec, driver_config=Driver(name=OVERLAY, options=kept))
        check_network_spec(canonical(spec))

    def _add_node(self, message: objects_pb2.Node) -> None:
        message.ClearField("manager_status")
        if message.spec.annotations.labels.pop(AVAILABILITY_LABEL, "") == "active":
            message.spec.availability = types_pb2.NODE_AVAILABILITY_ACTIVE  # the takeover paused it
        if message.status.state != types_pb2.NODE_STATE_DOWN:
            message.status.state = types_pb2.NODE_STATE_UNKNOWN
            message.status.message = "waiting for the node after the takeover from Docker"
        attachments = message.attachments
        for position in reversed(range(len(attachments))):
            if attachments[position].network.id not in self._view.networks:
                del attachments[position]
        self._replace_networks_with_ids(attachments)
        self._add(TableId.NODE, message)
        node = self._view.nodes.get(message.id)
        if node is not None and node.status.state is NodeState.DOWN:
            self._add_finding(
                Code.DIFFERENT,
                "node",
                node.id,
                hostname_of(node),
                "it is down, and returns only if it already knew this host as a manager",
                "start it before the migration, or let it join again afterwards",
                late_advice="if it stays down once it is started, let it join again",
            )

    def _check_service(self, service: Service) -> None:
        check_service_spec(service.spec)
        for config in service_networks(service.spec):
            self._view.networks.resolve(config.target)

    def _add_tasks(self) -> None:
        local: set[str] = set()
        # If two tasks have the same address, the one that is meant to run keeps it.
        tasks = sorted(self._messages(TableId.TASK), key=_is_stopping)
        emptied = {
            _slot(task)
            for task in tasks
            if task.id in self._drained and task.status.state != TaskState.COMPLETE
        }
        emptied -= {_slot(task) for task in tasks if not _is_stopping(task)}
        for task in tasks:
            self._tasks[task.service_id].append(task)
        for service in self._view.services.all():
            with contextlib.suppress(WireError):  # storing the task reports that
                keep_restart_delays(self._view, service, self._tasks[service.id])
        for task in tasks:
            state = task.status.state
            is_missing = state < TaskState.ASSIGNED or _slot(task) in emptied
            if is_missing or task.service_id in self._refused:
                continue  # No container is running, and the scheduler creates any missing task.
            if task.desired_state == TaskState.COMPLETE:  # Docker uses this state for job tasks
                task.desired_state = types_pb2.TASK_STATE_RUNNING
            is_here = task.node_id == self._docker.node_id and state <= TaskState.RUNNING
            if is_here and task.service_id and not _is_stopping(task):
                local.add(task.service_id)
            self._replace_networks_with_ids(task.networks)
            try:
                self._store_object(TableId.TASK, task)
            except InvariantError:
                raise
            except SwarmError as error:
                self._note_refused_task(task, str(error))
        self._note_local_tasks(local)

    def _note_refused_task(self, task: objects_pb2.Task, reason: str) -> None:
        service = task.service_annotations.name
        if _is_stopping(task) or task.status.state > TaskState.RUNNING:
            code = Code.DIFFERENT
            advice = "nothing: it is not meant to run, and is left out"
        elif service:
            code = Code.UNSUPPORTED
            advice = f"replace it: docker service update --force {service}"
        else:
            code = Code.UNSUPPORTED
            advice = f"restart the container {task.spec.attachment.container_id[:12]}"
        name = f"{service}.{task.slot or task.node_id}" if service else ""
        self._add_finding(code, "task", task.id, name, reason, advice)

    def _note_local_tasks(self, service_ids: set[str]) -> None:
        services = filter(None, map(self._view.services.get, service_ids))
        names = sorted(service.spec.annotations.name for service in services)
        if names:
            node = self._view.nodes.require(self._docker.node_id)
            self._add_finding(
                Code.LOCAL_TASKS,
                "node",
                node.id,
                hostname_of(node),
                f"this host runs tasks: {', '.join(names)}",
                "nothing: they keep running",
            )

    # The whole swarm

    def _check_progress(self, service: Service) -> None:
        """Report a service that is mid-update or whose tasks the takeover would replace."""
        if service.id in self._refused:
            return
        name = service.spec.annotations.name
        status = service.update_status
        if status is not None and status.state in ACTIVE:
            code = Code.UNSETTLED
            problem, advice = explain_update(service, self._tasks[service.id])
        elif count := self._tasks_to_stop(service):
            code = Code.UNSETTLED
            problem = f"Overswarm's scheduler would stop {count} of its tasks"
            advice = (
                f"try again in a moment; if this persists: docker service update --force {name}"
            )
        elif status is not None and status.state in PAUSED:
            code = Code.DIFFERENT
            problem = "its last update has failed, and remains paused"
            advice = "update it again or roll it back, before or after the migration"
        else:
            return
        self._add_finding(code, "service", service.id, name, problem, advice)

    def _note_interface_names(self, service: Service) -> None:
        """Warn of a service whose own firewall may miss the interfaces that get other names."""
        name, labels = service.spec.annotations.name, service.spec.annotations.labels
        if interfaces.NAMES in labels or not interfaces.may_route(service.spec.task, labels):
            return
        self._add_finding(
            Code.DIFFERENT,
            "service",
            service.id,
            name,
            "it has NET_ADMIN, and its tasks may get interfaces named ingress0 and gw0",
            "if its own firewall or routes rely on names such as eth+: docker service update"
            f" --force --label-add {interfaces.NAMES}=docker {name}",
        )

    def _try_update(self, service: Service) -> None:
        """Warn if the managers would refuse to deploy a service again as it is."""
        batch = TransactionBatch(version=Version(index=self._docker.index + 1))
        try:
            update_service(Transaction(self._store, batch, self._now), service, service.spec)
        except InvariantError:
            raise
        except PreconditionError:
            pass  # It uses a feature that the nodes have only once they are migrated.
        except SwarmError as error:
            name = service.spec.annotations.name
            problem = f"it keeps running, but cannot be scaled or updated as it is: {error}"
            advice = _advice(TableId.SERVICE, name)
            self._add_finding(Code.DIFFERENT, "service", service.id, name, problem, advice)
        finally:
            batch.undo.undo()

    def _note_volumes(self, service: Service) -> None:
        """Name a service whose replicas no longer fail over, because they stay with their data."""
        spec = service.spec
        if is_sticky(spec) and not is_labelled_sticky(spec):
            name = spec.annotations.name
            volumes = ", ".join(sorted(local_volumes(spec.task)))
            self._add_finding(
                Code.STAYS_WITH_DATA,
                "service",
                service.id,
                name,
                f"its replicas stay with their data in {volumes}, and no longer fail over,"
                " unless that is shared storage",
                "if they may start on another node without that data, run 'docker service update"
                f" --label-add {STICKY_LABEL}=false {name}', and add that label to its stack file",
            )

    def _note_history(self, service: Service) -> None:
        """Warn of ended tasks that our managers delete. Docker never trims the history of jobs."""
        if count := len(surplus_history(self._view, service)):
            name = service.spec.annotations.name
            self._add_finding(
                Code.DIFFERENT,
                "service",
                service.id,
                name,
                f"ended tasks beyond the history limit are deleted, with their logs ({count})",
                f"if you need those logs, save them first: docker service logs {name}",
                late_advice="nothing",
            )

    def _tasks_to_stop(self, service: Service) -> int:
        stopped = plan_service(self._view, service, self._now).stopped
        tasks = [self._view.tasks.require(task_id) for task_id in stopped]
        # A task that waits for its restart delay has no process, and passes that delay on.
        return sum(
            holds_addresses(task) and task.desired_state is TaskState.RUNNING for task in tasks
        )

    def _check_rest(self) -> None:
        for kind, (what, advice) in _WITHOUT_TABLE.items():
            for object_id in sorted(self._docker.objects[kind]):
                self._add_finding(
                    Code.UNSUPPORTED, kind, object_id, "", f"{what} are not supported", advice
                )
        if self._docker.torn:
            problem = "its last record is incomplete; Docker never confirmed that change"
            self._add_finding(
                Code.DIFFERENT, "log", "", "raft", problem, "nothing: Docker ignores it too"
            )
        if self._docker.cut_short:
            self._add_finding(
                Code.DIFFERENT,
                "log",
                "",
                "raft",
                "its last file is shorter than Docker creates it, so recent changes may be missing",
                "nothing if Docker has repaired it after a crash; otherwise use another manager",
            )


def _slot(task: objects_pb2.Task) -> tuple[str, int | str]:
    return task.service_id, task.slot or task.node_id


def _is_stopping(task: Any) -> bool:
    """Return whether a task's desired state is to be shut down or removed.

    ``task`` may be a protobuf message or a model object.
    """
    return bool(task.desired_state > TaskState.COMPLETE)


def _advice(table: TableId, name: str) -> str:
    match table:
        case TableId.CLUSTER:
            return (
                "change this with 'docker swarm update' or 'docker swarm ca --rotate', "
                "if Docker allows it"
            )
        case TableId.SERVICE:
            return f"change it with 'docker service update {name}', or remove it"
        case TableId.NODE:
            return "remove the node from the swarm, and let it join again"
        case _:
            return f"replace it, and remove it with 'docker {table.noun} rm {name}'"
