"""The command line meets a local daemon of another release."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest

from swarm.api.overswarm.v1 import local_pb2
from swarm.client import connect
from swarm.release import VERSION
from swarmctl.cli.main import invoke


class Daemon:
    """A daemon outside any swarm that knows no call but Info."""

    def __init__(self, path: Path) -> None:
        self.address = f"unix://{path}"
        self.version = "0.12.0"
        self.calls = 0

    def info(self, *_: object) -> bytes:
        self.calls += 1
        inactive = local_pb2.NODE_LIFECYCLE_INACTIVE
        return local_pb2.InfoResponse(version=self.version, lifecycle=inactive).SerializeToString()


@pytest.fixture
def daemon(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    made = Daemon(tmp_path_factory.mktemp("old") / "swarm.sock")
    methods = {"Info": grpc.unary_unary_rpc_method_handler(made.info)}
    handler = grpc.method_handlers_generic_handler("overswarm.v1.Local", methods)
    with ThreadPoolExecutor(1) as pool:
        server = grpc.server(pool, [handler])
        server.add_insecure_port(made.address)
        server.start()
        yield made
        server.stop(0).wait()


UNKNOWN_CALL = ["compose", "releases", "--project-name=shop"]


@pytest.mark.parametrize("words", [UNKNOWN_CALL, ["doctor", "web"], ["flows"]], ids=" ".join)
def test_a_daemon_before_the_previous_release_is_named(
    daemon: Daemon, words: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert invoke([f"--host={daemon.address}", *words]) == 1
    (error,) = capsys.readouterr().err.splitlines()
    assert error.startswith("Error: this host's daemon has Overswarm 0.12.0, which does not work")


def test_a_supported_daemon_keeps_its_own_error(
    daemon: Daemon, capsys: pytest.CaptureFixture[str]
) -> None:
    daemon.version = VERSION
    assert invoke([f"--host={daemon.address}", *UNKNOWN_CALL]) == 1
    assert "does not support this request" in capsys.readouterr().err


def test_a_call_that_succeeds_costs_no_other(daemon: Daemon) -> None:
    with connect(daemon.address) as client:
        client.info()
    assert daemon.calls == 1
