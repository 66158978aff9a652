"""Sends a stack's specs to the Docker API. This is where they become JSON."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from secrets import token_hex

from swarm.api.docker.swarmkit.control_pb2 import ListServicesRequest
from swarm.api.docker.swarmkit.objects_pb2 import Service
from swarm.api.docker.swarmkit.specs_pb2 import NetworkSpec, ServiceSpec
from swarm.api.overswarm.v1.projects_pb2 import StartServiceRequest
from swarm.api.overswarm.v1.rollouts_pb2 import SupersedeRollbackTargetsRequest
from swarm.api.overswarm.v1.slots_pb2 import ReleaseSlotRequest
from swarm.client import Client
from swarm.docker.convert import Json, to_json
from swarm.errors import ConflictError, NotFoundError, PreconditionError
from swarm.images.reference import is_swarm_image
from swarm.model import TaskState
from swarm.reports.rollout import RolloutPhase, RolloutReport, SlotPhase
from swarmctl.cli.api import Api, path
from swarmctl.cli.deploy.service_removal import remove_record, remove_service
from swarmctl.cli.host_calls import call_host
from swarmctl.cli.printing.output import print_warning
from swarmctl.cli.services.registry import registry_auth
from swarmctl.cli.services.rollouts import read_rollout
from swarmctl.deploy.changes import as_update, changed_settings
from swarmctl.deploy.files import new_files, set_file_ids
from swarmctl.deploy.model import ClusterState, FileName, Stack, StackService
from swarmctl.deploy.pins import pinned_node, remove_first_pin
from swarmctl.deploy.plan import Action, Step
from swarmctl.deploy.restriction_record import record_name
from swarmctl.deploy.restrictions import has_new_record, keep_restrictions
from swarmctl.deploy.specs import copy_of, runs_once


def create_prerequisites(api: Api, stack: Stack, cluster: ClusterState) -> None:
    """Create the networks, secrets, configs and host directories that do not exist yet."""
    for name, network in stack.networks.items():
        if name not in cluster.networks:
            response = api.call("POST", "/networks/create", network_request(network))
            _print_warnings([response.get("Warning", "")], stack)
    for file, spec in new_files(stack, cluster).items():
        api.call("POST", f"/{file.kind}s/create", to_json(spec))
    specs = [service.spec for service in stack.services.values()]
    _create_bind_sources(api.host, [spec for spec in specs if pinned_node(spec) == cluster.node_id])


def remove_services(api: Api, cluster: ClusterState, names: Iterable[str]) -> None:
    """Remove services, unless they are gone. Managers hold back new writers of their data."""
    for name in sorted(cluster.services.keys() & set(names)):
        remove_service(api, cluster.services[name].id)


def remove_first_pins(api: Api, steps: Iterable[Step], cluster: ClusterState) -> None:
    """Unpin the new services that now have a home. This restarts nothing.

    The next deployment unpins the others, so that they can be rolled back until then.
    """
    for step in steps:
        service = step.service
        deployed = cluster.services.get(service.name)
        is_home = cluster.homes.get(service.name) == {service.first_node}
        if step.action is Action.CREATE and deployed is not None and is_home:
            spec = copy_of(deployed.spec)
            remove_first_pin(spec)
            version = deployed.meta.version.index
            api.call(
                "POST",
                path("services", deployed.id, "update", version=version, policyChecked=1),
                to_json(spec),
            )


def network_request(spec: NetworkSpec) -> Json:
    """Return the request that creates a network, which differs from the JSON of its spec."""
    pools = []
    for pool in spec.ipam.configs:
        addresses = {"Subnet": pool.subnet, "IPRange": pool.range, "Gateway": pool.gateway}
        pools.append(_without_empty(addresses))
    request = {
        "Name": spec.annotations.name,
        "Driver": spec.driver_config.name,
        "Labels": dict(spec.annotations.labels),
        "Options": dict(spec.driver_config.options),
        "Internal": spec.internal,
        "Attachable": spec.attachable,
        "EnableIPv6": spec.ipv6_enabled,
        "IPAM": {"Config": pools} if pools else None,
    }
    return _without_empty(request)


@dataclass(kw_only=True)
class Submitter:
    """Creates and updates the services of a stack. Their prerequisites must exist.

    Every update of a job runs it, so each service is changed at most once, however often a call is
    repeated after an error. A request is sent again only while the spec has the version that it had
    before the first attempt, and managers accept only one request for that version.

    A second release of a slot would move it away from the data that it has written since the first.
    Each release therefore has a request ID, by which managers recognise a repetition.

    Attributes:
        cluster: the state since the prerequisites have existed.
        check_lock: raises SwarmError unless the deployment may still change the project.
        unproven: the services whose present spec has not worked, and is no target for a rollback.
    """

    api: Api
    client: Client
    stack: Stack
    cluster: ClusterState
    read_state: Callable[[], ClusterState]
    with_registry_auth: bool
    check_lock: Callable[[], None] = lambda: None
    unproven: Collection[str] = ()

    def __post_init__(self) -> None:
        self._versions: dict[str, tuple[str, int] | None] = {}
        """The version of each service's spec before the first attempt to change it."""
        self._releases: dict[str, list[ReleaseSlotRequest]] = {}
        """For each service whose spec has been submitted, the releases that are not confirmed."""
        self._changed: set[str] = set()
        """The services for which new settings have been sent."""
        self._has_limited_rollbacks = False

    def submit(self, step: Step) -> bool:
        """Create or update a step's service. Return False if an earlier run must end first.

        A stopped service is then started.
        """
        if not self._change(step):
            return False
        deployed = self.cluster.services.get(step.service.name)
        if deployed is not None and deployed.stopped:
            self.check_lock()
            self.client.projects.StartService(StartServiceRequest(service_id=deployed.id))
        return True

    def leaves_alone(self, step: Step) -> bool:
        """Return whether a step's service exists, and :meth:`submit` sends nothing for it."""
        deployed = self.cluster.services.get(step.service.name)
        return deployed is not None and not deployed.stopped and not self._is_needed(step)

    def _change(self, step: Step) -> bool:
        service = step.service
        if not self._is_needed(step):
            return True
        self.check_lock()
        if service.name not in self._releases:
            if not self._submit_once(step):
                return False
            self._releases[service.name] = self._release_requests(service)
        pending = self._releases[service.name]
        while pending:
            with contextlib.suppress(NotFoundError):  # The update may have removed the slot.
                self.client.slots.ReleaseSlot(pending[0])
            del pending[0]
        if service.name in self._changed:
            self.limit_rollbacks()
        return True

    def limit_rollbacks(self) -> None:
        """Keep a rollback from undoing earlier deployments, now that this one has made a change.

        This includes the services whose turn is yet to come, because the deployment may fail first.
        """
        if self._has_limited_rollbacks:
            return
        request = SupersedeRollbackTargetsRequest()
        others = self.stack.services.keys() - self._changed - set(self.unproven)
        for service in self._find_all(others):
            if service.HasField("previous_spec"):
                request.versions[service.id] = service.meta.version.index
        if request.versions:
            self.client.rollouts.SupersedeRollbackTargets(request)
        self._has_limited_rollbacks = True

    def _release_requests(self, service: StackService) -> list[ReleaseSlotRequest]:
        homes = dict(service.released_slots)
        if service.new_home:
            homes |= dict.fromkeys(self.cluster.home_slots.get(service.name, ()), service.new_home)
        return [
            ReleaseSlotRequest(
                service=service.name, slot=slot, node_id=node, force=True, request_id=token_hex(16)
            )
            for slot, node in sorted(homes.items())
        ]

    def _is_needed(self, step: Step) -> bool:
        """Return whether a step sends a spec. Renewing credentials does, but restarts nothing.

        The same goes for the record of the file's restrictions.
        """
        spec = step.service.spec
        deployed = self.cluster.services.get(step.service.name)
        renews = self._login(spec) or (deployed and has_new_record(spec, deployed.spec))
        is_change = step.action not in {Action.KEEP, Action.START}
        return is_change or (bool(renews) and not runs_once(spec))

    def is_stored(self, step: Step, stored: ServiceSpec) -> bool:
        """Return whether a service's stored spec is the one that its step wants."""
        spec = step.service.spec
        if any(network.target not in self.cluster.networks for network in spec.task.networks):
            # The swarm gets the networks "host" and "bridge" only with their first service.
            self.cluster = self.read_state()
        return not changed_settings(spec, stored, self.cluster)

    def _submit_once(self, step: Step) -> bool:
        name = step.service.name
        deployed = self._find(name)
        version = None if deployed is None else (deployed.id, deployed.spec_version.index)
        if self._versions.get(name, version) != version:
            return True
        if deployed is not None:  # Someone may have closed a port since the plan was made.
            keep_restrictions(step.service, deployed.spec)
        if deployed is not None and step.action is Action.RUN:
            # Updating a job would stop its run, perhaps in the middle of a migration.
            is_same = self.is_stored(step, deployed.spec)
            report = read_rollout(self.api, deployed.id)
            if is_same and report.phase is RolloutPhase.CONVERGING:
                return True
            if _runs_command(report):
                return False
        if deployed is None or not self.is_stored(step, deployed.spec):
            self._changed.add(name)
        self._versions[name] = version
        try:
            self._send(step, deployed)
        except ConflictError:
            if deployed is not None or self._find(name) is None:
                raise
            # A delayed copy of the request has created the service.
        return True

    def _find(self, name: str) -> Service | None:
        return next(iter(self._find_all({name})), None)

    def _find_all(self, names: Collection[str]) -> list[Service]:
        if not names:
            return []
        request = ListServicesRequest(filters=ListServicesRequest.Filters(names=sorted(names)))
        services = self.client.control.ListServices(request).services
        return [item for item in services if item.spec.annotations.name in names]

    def _send(self, step: Step, deployed: Service | None) -> None:
        """Create a step's service, or update it from its present version ``deployed``."""
        spec = copy_of(step.service.spec)
        set_file_ids(spec, self._file_id)
        remove_services(self.api, self.cluster, step.service.replaces)
        target = path("services", "create", policyChecked=1)
        if deployed is not None:
            version = deployed.meta.version.index
            query = {"version": version, "policyChecked": 1, "willStart": 1}
            if step.service.name in self.unproven:
                query["keepsPrevious"] = 1
            target = path("services", deployed.id, "update", **query)
            spec = as_update(spec, deployed.spec, self.cluster)
            if step.force:
                spec.task.force_update += 1
        headers = {"X-Registry-Auth": self._login(spec)}
        response = self.api.call("POST", target, to_json(spec), headers)
        _print_warnings(response.get("Warnings") or (), self.stack)
        if record_name(step.service.name) in self.cluster.files:
            remove_record(self.api, step.service.name)

    def _file_id(self, file: FileName) -> str:
        if file not in self.cluster.files:
            raise PreconditionError(f"{file.kind} {file.name} was removed: deploy again")
        return self.cluster.files[file].id

    def _login(self, spec: ServiceSpec) -> str:
        image = spec.task.container.image
        if not self.with_registry_auth or is_swarm_image(image):
            return ""
        return registry_auth(image)


def _runs_command(job: RolloutReport) -> bool:
    """Return whether the command of a job is running on some node."""
    phases = {SlotPhase.STARTING, SlotPhase.RUNNING}
    tasks = [slot.task for slot in job.slots if slot.task is not None and slot.phase in phases]
    return any(task.status.state in {TaskState.STARTING, TaskState.RUNNING} for task in tasks)


def _without_empty(fields: Json) -> Json:
    return {key: value for key, value in fields.items() if value}


def _create_bind_sources(host: str | None, specs: Iterable[ServiceSpec]) -> None:
    """Create missing host directories, because Docker before 23 ignores ``CreateMountpoint``."""
    mounts = [mount for spec in specs for mount in spec.task.container.mounts]
    sources = [mount.source for mount in mounts if mount.bind_options.create_mountpoint]
    if directories := [source for source in sources if "{{" not in source]:
        call_host(host, "create_directories", directories=directories)


def _print_warnings(warnings: Iterable[str], stack: Stack) -> None:
    for warning in warnings:
        if warning and warning not in stack.report.warnings:
            print_warning(warning)
