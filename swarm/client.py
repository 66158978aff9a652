"""The client of the daemon's local API, used by the command line and the lab.

:func:`connect` opens the daemon's unix socket. Failed calls raise a
:class:`swarm.errors.SwarmError` of the same class as in the daemon.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from threading import Thread
from typing import Any, Final

import grpc

from swarm import errors
from swarm.api import codec
from swarm.api.docker.swarmkit import control_pb2
from swarm.api.docker.swarmkit.ca_pb2_grpc import CAStub
from swarm.api.docker.swarmkit.control_pb2_grpc import ControlStub
from swarm.api.docker.swarmkit.logbroker_pb2_grpc import LogsStub
from swarm.api.overswarm.v1 import local_pb2
from swarm.api.overswarm.v1.diagnostics_pb2_grpc import DiagnosticsStub
from swarm.api.overswarm.v1.exec_pb2_grpc import ExecStub
from swarm.api.overswarm.v1.images_pb2_grpc import ImagesStub
from swarm.api.overswarm.v1.keys_pb2_grpc import KeysStub
from swarm.api.overswarm.v1.local_pb2_grpc import LocalStub
from swarm.api.overswarm.v1.log_pb2_grpc import LogStub
from swarm.api.overswarm.v1.networks_pb2_grpc import NetworksStub
from swarm.api.overswarm.v1.plans_pb2_grpc import PlansStub
from swarm.api.overswarm.v1.projects_pb2_grpc import ProjectsStub
from swarm.api.overswarm.v1.releases_pb2_grpc import ReleasesStub
from swarm.api.overswarm.v1.rollouts_pb2_grpc import RolloutsStub
from swarm.api.overswarm.v1.scheduler_pb2_grpc import ClientCertificatesStub, SchedulerStub
from swarm.api.overswarm.v1.slots_pb2_grpc import SlotsStub
from swarm.contract import EXIT_CODE_KEY
from swarm.identity.origin import User
from swarm.model import Cluster, ClusterSpec, Network, Node, Service, Task
from swarm.net import grpc_options
from swarm.net.grpc_errors import explain
from swarm.process.daemon_socket import DaemonUnreachableError as DaemonUnreachableError  # noqa: PLC0414
from swarm.process.daemon_socket import socket_path, why_unreachable
from swarm.process.user import user_name
from swarm.release import require_compatible

CALL_TIMEOUT: Final = 30.0
"""Default timeout of unary calls, in seconds."""


class CommandNotStartedError(errors.SwarmError):
    """A container's command cannot be executed; ``exit_code`` is 126 or 127, as in a shell."""

    def __init__(self, text: str, exit_code: int) -> None:
        super().__init__(text)
        self.exit_code = exit_code


class Client:
    """A client for the daemon's local API: gRPC stubs, and helpers for the cluster's objects."""

    user = ""
    """The name under which the audit log records the calls. :func:`connect` sets it."""

    def __init__(self, channel: grpc.Channel, path: str | Path = "") -> None:
        """Create the gRPC stubs on ``channel``."""
        self.path = Path(path)
        self.local = LocalStub(channel)
        self.control = ControlStub(channel)
        self.ca = CAStub(channel)
        self.keys = KeysStub(channel)
        self.client_certificates = ClientCertificatesStub(channel)
        self.logs = LogsStub(channel)
        self.log = LogStub(channel)
        self.plans = PlansStub(channel)
        self.projects = ProjectsStub(channel)
        self.slots = SlotsStub(channel)
        self.releases = ReleasesStub(channel)
        self.rollouts = RolloutsStub(channel)
        self.subnets = NetworksStub(channel)
        self.scheduler = SchedulerStub(channel)
        self.diagnostics = DiagnosticsStub(channel)
        self.exec = ExecStub(channel)
        self.images = ImagesStub(channel)

    def info(self) -> local_pb2.InfoResponse:
        return self.local.Info(local_pb2.InfoRequest())

    def cluster(self) -> Cluster:
        answer = self.control.ListClusters(control_pb2.ListClustersRequest())
        return codec.decode(Cluster, answer.clusters[0])

    def update_cluster(self, cluster: Cluster, spec: ClusterSpec) -> None:
        """Change the cluster's spec."""
        request = control_pb2.UpdateClusterRequest(cluster_id=cluster.id, spec=codec.encode(spec))
        request.cluster_version.index = cluster.meta.version.index
        self.control.UpdateCluster(request)

    def nodes(self) -> list[Node]:
        response = self.control.ListNodes(control_pb2.ListNodesRequest())
        return [codec.decode(Node, node) for node in response.nodes]

    def services(self) -> list[Service]:
        response = self.control.ListServices(control_pb2.ListServicesRequest())
        return [codec.decode(Service, service) for service in response.services]

    def tasks(self, *, service_ids: Iterable[str] = (), node_ids: Iterable[str] = ()) -> list[Task]:
        filters = control_pb2.ListTasksRequest.Filters(service_ids=service_ids, node_ids=node_ids)
        response = self.control.ListTasks(control_pb2.ListTasksRequest(filters=filters))
        return [codec.decode(Task, task) for task in response.tasks]

    def networks(self) -> list[Network]:
        """Return all networks if this host is a manager, or only the locally used ones if not."""
        if self.info().manager:
            response = self.control.ListNetworks(control_pb2.ListNetworksRequest())
            return [codec.decode(Network, entry) for entry in response.networks]
        local = self.local.ListLocalNetworks(local_pb2.ListLocalNetworksRequest())
        return [codec.decode(Network, entry.network) for entry in local.networks]


@contextmanager
def connect(host: str | None = None) -> Iterator[Client]:
    """Connect to the daemon at ``unix:///path`` or ``ssh://host``; see :func:`socket_path`.

    Raises:
        DaemonUnreachableError: no daemon answers.
        SwarmError: the daemon refused a call.
    """
    path = socket_path(host)
    user = User(user_name(host))
    options = grpc_options.client()
    with ExitStack() as stack:
        channel = stack.enter_context(grpc.insecure_channel(f"unix:{path}", options=options))
        client = Client(grpc.intercept_channel(channel, _NameUser(user), _UnaryCalls(path)), path)
        client.user = user.name
        try:
            yield client
        except KeyboardInterrupt:
            # Close the channel in a thread, because that blocks forever if the start of a stream
            # was interrupted.
            Thread(target=stack.pop_all().close, daemon=True).start()
            raise
        except grpc.RpcError as error:  # Errors of streaming calls are not translated yet.
            raise translate_error(error, path) from error


class _NameUser(
    grpc.UnaryUnaryClientInterceptor,
    grpc.UnaryStreamClientInterceptor,
    grpc.StreamStreamClientInterceptor,
):
    """Adds the user's name to the metadata of every call."""

    def __init__(self, user: User) -> None:
        self._entry = user.to_metadata()

    def _intercept(
        self, continuation: Callable[[Any, Any], Any], client_call_details: Any, request: Any
    ) -> Any:
        metadata = (*(client_call_details.metadata or ()), self._entry)
        return continuation(client_call_details._replace(metadata=metadata), request)

    intercept_unary_unary = intercept_unary_stream = _intercept
    intercept_stream_stream = _intercept  # type: ignore[assignment]  # an argument's name differs


class _UnaryCalls(grpc.UnaryUnaryClientInterceptor):
    """Sets the default timeout of unary calls and translates their errors."""

    def __init__(self, path: str) -> None:
        self._path = path

    def intercept_unary_unary(
        self, continuation: Callable[[Any, Any], Any], client_call_details: Any, request: Any
    ) -> Any:
        if client_call_details.timeout is None:
            client_call_details = client_call_details._replace(timeout=CALL_TIMEOUT)
        call = continuation(client_call_details, request)
        if isinstance(call, grpc.RpcError):
            raise translate_error(call, self._path) from call
        return call


def translate_error(error: Any, path: str) -> errors.SwarmError:
    """Convert a gRPC error from the daemon socket at ``path`` to a :class:`SwarmError`."""
    code = error.code()
    details = explain(error, "the daemon")
    # gRPC reports UNAVAILABLE both if the daemon is down and if it cannot reach a manager.
    if code is grpc.StatusCode.UNAVAILABLE and (reason := why_unreachable(path)):
        return reason
    if code is grpc.StatusCode.UNIMPLEMENTED and (reason := _why_unsupported(path)):
        return reason
    exit_code = dict(error.trailing_metadata() or ()).get(EXIT_CODE_KEY)
    if exit_code is not None:
        return CommandNotStartedError(details, int(exit_code))
    return errors.error_of(code.name, details)


def require_supported(info: local_pb2.InfoResponse) -> None:
    """Raise PreconditionError unless this client works with the daemon's release."""
    require_compatible("this host's daemon", info.version)


def _why_unsupported(path: str) -> errors.SwarmError | None:
    """Ask a daemon that does not know a call for its release. Other calls do not pay for this."""
    try:
        with grpc.insecure_channel(f"unix:{path}", options=grpc_options.client()) as channel:
            info = LocalStub(channel).Info(local_pb2.InfoRequest(), timeout=CALL_TIMEOUT)
        require_supported(info)
    except grpc.RpcError:  # The first error says more.
        return None
    except errors.PreconditionError as error:
        return error
    return None
