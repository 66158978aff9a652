"""Runs the agent's components on a node's workload, and records what they refuse."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

from agent.config import Options
from agent.dataplane import Dataplane, DataplaneSettings
from agent.dns.names import NameTable
from agent.dns.service import DnsService
from agent.engines.driver import check_docker_labels
from agent.lifecycle.supervision import cancel
from agent.networks import AttachRequest, Networks, NetworkService, Stage
from agent.networks.current import CurrentNetworks
from agent.networks.network import is_overlay
from agent.rehearsal.dry_run import DryContainer, DryDocker, DryImages, DryPlugins
from agent.rehearsal.findings import Findings, Subject
from agent.runtime.watcher import ContainerWatcher
from agent.session.core import SessionCore
from agent.session.service import Session
from agent.session.wire import assignments_untrusted, networks_untrusted, session_untrusted
from agent.tasks.endpoints import overlays
from agent.tasks.host import ImageHost
from agent.tasks.spec import workload_spec
from swarm.api.overswarm.v1 import migration_pb2
from swarm.docker.client import EngineError
from swarm.errors import HostError, InvariantError, SwarmError
from swarm.linux.netns import NetnsDirectory
from swarm.model import Network, Node, NodeDescription, Task, TaskState
from swarm.net.dialer import TlsDialer

_RESOLVE: Final = "resolve this, or keep its containers off this host"


class Workload:
    """What the managers would send to a node, parsed as the agent's session parses it.

    Attributes:
        core: a session that has received the tasks, secrets and configs, and never connects.
        networks: all networks, by ID.
        used: the IDs of the networks that this node needs now.

    Raises:
        WireError: a message is malformed or exceeds a limit.
    """

    def __init__(self, message: migration_pb2.NodeWorkload) -> None:
        self.policies = message.policies
        self.ports = message.ports
        self.node = node = session_untrusted(message.session).node or Node(id="")
        self.core = SessionCore(
            node_id=node.id, role=node.role, managers=(), root_pem=b"", rng=random.SystemRandom()
        )
        self.core.assignments.apply(assignments_untrusted(message.assignments))
        self.tasks = list(self.core.assignments.tasks.values())
        self.networks = {network.id: network for network in networks_untrusted(message.networks)}
        self.used = frozenset(message.used_network_ids)

    def runs_here(self, task: Task) -> bool:
        return task.node_id == self.node.id and task.status.state is TaskState.RUNNING


async def rehearse(
    workload: Workload,
    options: Options,
    settings: DataplaneSettings,
    node: Subject,
    findings: Findings,
) -> None:
    """Create each network, admit each task, and connect the tasks that run on this node.

    The process must have left the host's namespaces.

    Raises:
        SwarmError: the agent's components cannot start.
    """
    async with _agent(workload, options, settings) as host:
        rehearsal = _Rehearsal(workload, host, findings)
        for network in filter(is_overlay, workload.networks.values()):
            await rehearsal.try_network(network)
        for task in workload.tasks:
            await rehearsal.try_task(task)
        local = host.networks.require().local
        await local.mesh.update()
        await local.balancer.flush_ports()
        # These components write in the background, and would only report their errors.
        if (problem := host.networks.require().error) and not findings.has_errors:
            findings.refuse(node, HostError(problem), "resolve this on the host", is_error=True)


@contextlib.asynccontextmanager
async def _agent(
    workload: Workload, options: Options, settings: DataplaneSettings
) -> AsyncIterator[ImageHost]:
    """Start the components that :class:`agent.member.running.RunningMember` has for tasks."""
    directory = settings.run_dir
    dialer = TlsDialer(directory=directory / "dial")
    session = Session(
        workload.core,
        dialer=dialer,
        describe=NodeDescription,
        on_event=lambda _: None,
        keeper=lambda: None,
        problem=str,
    )
    dataplane = Dataplane(
        settings, gone=lambda _: None, problem_changed=lambda: None, routes_changed=lambda: None
    )
    dns = DnsService(NameTable(), rng=random.SystemRandom())
    docker = DryDocker(options.engine or Path())
    async with asyncio.TaskGroup() as group, contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(docker.close)
        if workload.tasks:
            await docker.open()
        stack.push_async_callback(cancel, group.create_task(dataplane.run()))
        await dataplane.ready()
        await dataplane.preflight()
        stack.push_async_callback(cancel, group.create_task(dns.run()))
        await dns.ready.wait()
        service = NetworkService(
            vtep=settings.vtep,
            session=session,
            dataplane=dataplane,
            dns=dns,
            run_dir=directory,
            node=workload.node,
            keeper=None,
            watcher=ContainerWatcher(),
        )
        stack.push_async_callback(
            cancel, group.create_task(service.run(waiting_for=lambda _: None))
        )
        networks = service.networks
        await networks.until_restored()
        service.events.node_changed(workload.node)
        await networks.local.policy.received(workload.policies)
        networks.clients.received(workload.ports)
        plugins = DryPlugins(directory, docker)
        yield ImageHost(
            settings=options,
            node_id=workload.node.id,
            session=session,
            networks=CurrentNetworks(networks, changed=lambda: None, adopted=lambda: 0),
            plugins=plugins,
            engine=plugins.engine,
            images=DryImages(directory, workload.node.id, plugins.engine, session, dialer),
        )


class _Rehearsal:
    """Tries networks and tasks one at a time, and turns the agent's errors into findings."""

    def __init__(self, workload: Workload, host: ImageHost, findings: Findings) -> None:
        self._workload = workload
        self._host = host
        self._networks: Networks = host.networks.require()
        self._findings = findings
        self._namespaces = NetnsDirectory(host.settings.run_dir / "containers")
        self._refused_networks: set[str] = set()

    async def try_network(self, network: Network) -> None:
        """Create a network's router. It is removed again, unless it is the ingress network's."""
        try:
            await self._networks.local.follow(network)
        except InvariantError:
            raise
        except SwarmError as error:
            self._refused_networks.add(network.id)
            subject = Subject("network", network.id, network.spec.annotations.name)
            is_used = network.id in self._workload.used
            self._findings.refuse(subject, error, _RESOLVE, is_error=is_used)

    async def try_task(self, task: Task) -> None:
        """Admit a task, unless one of its networks has already been refused."""
        if any(assigned.network.id in self._refused_networks for assigned in task.networks):
            return
        runs_here = self._workload.runs_here(task)
        name = task.service_annotations.name
        subject = Subject("service", task.service_id, name)
        advice = f"resolve this on the host, or change the service: docker service update {name}"
        try:
            if task.spec.attachment is not None:
                container_id = task.spec.attachment.container_id
                subject = Subject("container", container_id, container_id[:12])
                advice = f"resolve this, or stop the container: docker stop {subject.name}"
                await self._connect_standalone(task, container_id)
            elif task.spec.container is None:
                workload_spec(task, 0.0)
            else:
                await self._prepare_container(task, connect=runs_here)
        except InvariantError:
            raise
        except SwarmError as error:
            self._findings.refuse(subject, error, advice, is_error=runs_here)

    async def _prepare_container(self, task: Task, *, connect: bool) -> None:
        """Take the steps of :mod:`agent.tasks.lifecycle` for a task with an image."""
        container = DryContainer(self._host, task, self._namespaces)
        await container.fetch()
        await container.create()
        container.plan_endpoints()
        if connect:
            await self._networks.clients.add_task(task, is_running=True)
            await container.start()
            if overlays(task):
                self._networks.backends.set_stage(
                    self._networks.task_container(task.id), Stage.SERVING
                )
                await self._networks.local.balancer.flush_ports()

    async def _connect_standalone(self, task: Task, container_id: str) -> None:
        with contextlib.suppress(EngineError):  # it has just been removed
            container = await self._host.engine.call("GET", f"/containers/{container_id}/json")
            check_docker_labels(container["Config"]["Labels"] or {})
        await asyncio.to_thread(self._namespaces.create, task.id)
        for assigned in overlays(task):
            request = AttachRequest(
                target=assigned.network.id,
                container_id=container_id,
                container_name=container_id[:12],
                netns=str(self._namespaces.path(task.id)),
                outbound=False,
            )
            self._networks.connector.check_attach(request)
            await self._host.plugins.provide_docker(assigned)
            await self._networks.connector.attach_task(request, task.id, assigned)
