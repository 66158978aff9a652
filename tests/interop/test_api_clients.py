"""API clients that do not pause, that abandon streams, or that stay connected during a restart."""

import contextlib
import http.client
import json
import signal
import socket
import statistics
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import grpc
import pytest
from support.docker.docker_clients import docker_lab
from support.waiting import eventually

from swarm.api.docker.swarmkit import logbroker_pb2
from swarm.api.overswarm.v1 import diagnostics_pb2, local_pb2
from swarm.contract import DAEMON_SOCKET, DOCKER_SOCKET
from swarmctl.lab.processes import find_module, send_signal

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long, pytest.mark.timeout(1800)]

LEADER, FOLLOWER = "m1", "m2"
QUIET = ("sh", "-c", "echo hello; exec sleep 9999")
SPARE_DESCRIPTORS = 5  # for connection pools and gossip
SPARE_MEMORY = 6 << 20


@pytest.fixture(scope="module")
def hosts():
    with docker_lab("apic", LEADER, FOLLOWER) as hosts:
        hosts.lab.form([LEADER, FOLLOWER])
        yield hosts


class Client(http.client.HTTPConnection):
    """A client that never reconnects or retries."""

    auto_open = False

    def __init__(self, path):
        super().__init__("docker")
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.connect(str(path))
        self.sock.settimeout(120)

    def call(self, line, **body):
        data = json.dumps(body) if body else None
        self.request(*line.split(), data, {"Content-Type": "application/json"})
        response = self.getresponse()
        content = response.read()
        assert response.status < 300, (line, content)
        return json.loads(content or "null")


def connect(hosts, host):
    return contextlib.closing(Client(hosts.lab.state.run_dir(host) / DOCKER_SOCKET))


def test_objects_are_usable_as_soon_as_a_follower_has_created_them(hosts):
    hosts.docker(LEADER, "run", "-d", "--name", "proxy", "busybox", *QUIET)
    other_engine = Client(hosts.lab.state.engine_socket(LEADER))
    with connect(hosts, FOLLOWER) as api, contextlib.closing(other_engine):
        for name in ("a", "b", "c"):
            network = api.call(
                "POST /networks/create", Name=name, Driver="overlay", Attachable=True
            )
            if "may not have reached" not in network["Warning"]:  # only on an overloaded machine
                other_engine.call(f"POST /networks/{name}/connect", Container="proxy")
            container = {"Image": "busybox"}
            for kind in ("Secret", "Config"):
                created = api.call(f"POST /{kind.lower()}s/create", Name=name, Data="YQ==")
                api.call(f"GET /{kind.lower()}s/{name}")
                reference = {f"{kind}ID": created["ID"], f"{kind}Name": name}
                container[f"{kind}s"] = [{**reference, "File": {"Name": kind}}]
            task = {"ContainerSpec": container, "Networks": [{"Target": name}]}
            spec = {"Name": name, "TaskTemplate": task, "Mode": {"Replicated": {"Replicas": 0}}}
            api.call("POST /services/create", **spec)
            version = api.call(f"GET /services/{name}")["Version"]["Index"]
            api.call(f"POST /services/{name}/update?version={version}", **spec)
            (usage,) = api.call(f"GET /networks/{name}")["Status"]["IPAM"]["Subnets"].values()
            assert usage["IPsInUse"] + usage["DynamicIPsAvailable"] == 256
    assert "IPsInUse" in hosts.lab.run(FOLLOWER, "swarm", "network", "inspect", "-v", "a").stdout


def test_a_busy_connection_loses_no_request_when_the_daemon_restarts(hosts):
    def restart():
        agents = partial(find_module, hosts.lab.state, FOLLOWER, "agent")
        send_signal(agents(), signal.SIGTERM)
        eventually(agents, [])
        hosts.lab.start(FOLLOWER)

    with connect(hosts, FOLLOWER) as api, ThreadPoolExecutor() as pool:
        api.call("GET /nodes")
        before = find_module(hosts.lab.state, FOLLOWER, "swarmctl.engineapi")
        restarting = pool.submit(restart)
        created = 0
        try:
            while not restarting.done():
                api.call("POST /configs/create", Name=f"restart{created}", Data="YQ==")
                created += 1
        finally:
            restarting.result()  # A failed restart explains a failed request.
        assert len(api.call('GET /configs?filters={"name":["restart"]}')) == created
        assert find_module(hosts.lab.state, FOLLOWER, "swarmctl.engineapi") != before


def abandon_http(hosts, line, expected, number):
    """Leave a stream after it has sent ``expected``. Every other client half-closes first."""
    with connect(hosts, FOLLOWER) as client:
        client.sock.sendall(f"{line} HTTP/1.1\r\nHost: docker\r\n\r\n".encode())
        received = b""
        while expected not in received:
            data = client.sock.recv(65536)
            assert data, received
            received += data
        if number % 2:
            client.sock.shutdown(socket.SHUT_WR)


def abandon_grpc(channel, method, request, _number):
    """Cancel a call after its first response."""
    left = threading.Event()

    def requests():
        if isinstance(request, local_pb2.StreamRequest):
            yield request.SerializeToString()
            left.wait()
        else:
            yield request.SerializeToString() if request else b""

    call = channel.stream_stream(method)(requests(), timeout=120)
    try:
        next(call)
    finally:
        call.cancel()
        left.set()


@pytest.fixture(scope="module")
def streams(hosts):
    """Functions that open and abandon a stream through the follower, by kind."""
    create = ("service", "create", "-d", "--no-resolve-image", "--name", "quiet")
    placement = ("--constraint", f"node.hostname=={FOLLOWER}")
    service = hosts.docker(FOLLOWER, *create, *placement, "busybox", *QUIET)
    hosts.until(FOLLOWER, ("service", "logs", "--raw", "quiet"), "hello")
    task = hosts.docker(FOLLOWER, "service", "ps", "-q", "--no-trunc", "quiet")
    container = f"/containers/quiet.1.{task}"
    started = hosts.lab.run(
        FOLLOWER, "swarm", "process", "run", "-d", "--name", "plain", "--", *QUIET
    )
    assert started.returncode == 0, started.stderr
    over_http = {
        "GET /ui/state": b"quiet",
        f"GET /ui/logs?service={service}": b"hello",
        "GET /services/quiet/logs?stdout=1&follow=1": b"hello",
        f"GET /tasks/{task}/logs?stdout=1&follow=1": b"hello",
        'GET /events?since=1&filters={"service":["quiet"]}': b"create",
        f"GET {container}/logs?stdout=1&follow=1": b"hello",
        f"POST {container}/attach?stdout=1&stream=1&logs=1": b"hello",
        f"POST {container}/wait": b" 200 ",
    }
    over_grpc = {
        "/docker.swarmkit.v1.Logs/SubscribeLogs": logbroker_pb2.SubscribeLogsRequest(
            selector={"service_ids": [service]}, options={"follow": True}
        ),
        "/overswarm.v1.Diagnostics/Ask": diagnostics_pb2.AskRequest(
            question={"status": {}}, timeout=30
        ),
        "/overswarm.v1.Events/WatchEvents": None,
        "/overswarm.v1.Scheduler/Watch": None,
        "/overswarm.v1.Local/LogsContainer": local_pb2.LogsContainerRequest(
            container="plain", follow=True
        ),
        "/overswarm.v1.Local/AttachContainer": local_pb2.StreamRequest(open={"container": "plain"}),
    }
    for method, target in (("Local/ExecContainer", "plain"), ("Exec/Run", task)):
        command = {"container": target, "argv": ["cat"], "stdin_open": True}
        over_grpc[f"/overswarm.v1.{method}"] = local_pb2.StreamRequest(open=command)
    path = hosts.lab.state.run_dir(FOLLOWER) / DAEMON_SOCKET
    with grpc.insecure_channel(f"unix:{path}") as channel:
        kinds = {}
        for line, expected in over_http.items():
            kinds[line] = partial(abandon_http, hosts, line, expected)
        for method, request in over_grpc.items():
            kinds[method] = partial(abandon_grpc, channel, method, request)
        yield kinds


def resources(pid):
    """Return the number of descriptors and the anonymous memory of a process."""
    status = Path(f"/proc/{pid}/status").read_text()
    memory = int(status.partition("RssAnon:")[2].split()[0]) << 10
    return len(list(Path(f"/proc/{pid}/fd").iterdir())), memory


def usual_resources(hosts):
    """Return the resources of each of our processes, by host, module and PID.

    This takes the median of several samples, because an agent's descriptor count dips briefly
    from time to time.
    """
    samples = {}
    for host in (LEADER, FOLLOWER):
        for module in ("agent", "manager", "swarmctl.engineapi"):
            for pid in find_module(hosts.lab.state, host, module):
                samples[host, module, pid] = []
    for _ in range(7):
        time.sleep(0.5)
        for (_, _, pid), values in samples.items():
            values.append(resources(pid))
    return {process: statistics.median_high(values) for process, values in samples.items()}


@pytest.mark.parametrize(
    ("count", "slow_count"), [(70, 8), pytest.param(2000, 100, marks=pytest.mark.release)]
)
def test_abandoned_streams_are_released(hosts, streams, count, slow_count):
    """Subscriptions are limited, so later streams would get no output if they leaked."""

    def abandon_all(count, slow_count):
        for kind, abandon in streams.items():
            # Each command starts a process, and the web page sends logs only twice a second.
            is_slow = "Exec" in kind or "/ui/logs" in kind
            with ThreadPoolExecutor(4) as pool:
                list(pool.map(abandon, range(slow_count if is_slow else count)))

    def grown():
        processes = {}
        for process, (old_descriptors, old_memory) in before.items():
            descriptors, memory = resources(pid=process[-1])
            growth = descriptors - old_descriptors, memory - old_memory
            if growth[0] > SPARE_DESCRIPTORS or growth[1] > SPARE_MEMORY:
                processes[process] = growth
        return processes

    # This loads modules, opens channels, and grows the heaps to what simultaneous streams need.
    abandon_all(count // 4, slow_count // 4)
    before = usual_resources(hosts)
    abandon_all(count, slow_count)
    eventually(grown, {}, seconds=180)  # idle connections to the engine must expire
    assert hosts.docker(FOLLOWER, "service", "logs", "--raw", "quiet") == "hello"
