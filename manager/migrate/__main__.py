"""The converter of a Docker manager's files, which ``swarm migrate`` runs as a subprocess.

Usage: ``python -m manager.migrate DIRECTORY``, with the unlock key, if any, on standard input. The
first line of the output is JSON: the report, or an object with ``Error`` and ``Status``. With
``--output=state``, the compressed ``ClusterState`` follows, and with ``--output=workload`` this
node's ``NodeWorkload``. Both contain secrets, so they go through a pipe and never into a file.
"""

import json
import sys
import time
import zlib
from argparse import ArgumentParser
from pathlib import Path

from manager.migrate.convert import convert
from manager.migrate.docker_state import read_docker_state
from manager.migrate.report import describe
from manager.store import Store
from manager.store.limits import MAX_STATE_BYTES, MIB
from swarm.api.overswarm.v1.backup_pb2 import ClusterState
from swarm.docker.network_choice import NetworkChoice
from swarm.errors import ExhaustedError, SwarmError
from swarm.identity.unlock import parse_unlock_key
from swarm.util.files import from_json


def main() -> int:
    parser = ArgumentParser(prog="python -m manager.migrate", description="Convert a Docker swarm.")
    parser.add_argument("directory", type=Path, help="such as /var/lib/docker/swarm")
    parser.add_argument("--output", choices=("state", "workload"), help="what follows the report")
    parser.add_argument(
        "--state", dest="output", action="store_const", const="state", help="--output=state"
    )
    parser.add_argument(
        "--drained", action="append", default=[], metavar="TASK", help="replace this stopped task"
    )
    parser.add_argument(
        "--networks", type=json.loads, default={}, metavar="JSON", help="a NetworkChoice"
    )
    options = parser.parse_args()
    try:
        text = sys.stdin.readline().strip()
        unlock_key = parse_unlock_key(text) if text else None
        docker = read_docker_state(options.directory, unlock_key)
        networks = from_json(NetworkChoice, options.networks)
        converted = convert(docker, time.time_ns(), set(options.drained), networks)
        size = len(converted.state.snapshot)
        limit = min(MAX_STATE_BYTES.values())
        if size > limit:
            raise ExhaustedError(
                f"the swarm's state has {size // MIB} MiB, and the limit is"
                f" {limit // MIB} MiB: remove secrets and configs that are not in use"
            )
        output = b""
        if options.output == "state":
            output = zlib.compress(converted.state.SerializeToString())
        elif options.output == "workload":
            output = _workload(converted.state)
    except SwarmError as error:
        print(json.dumps({"Error": str(error), "Status": error.status}))
        return 1
    report = describe(docker, converted.view, converted.findings, converted.bridged)
    print(json.dumps(report), flush=True)
    sys.stdout.buffer.write(output)
    return 0


def _workload(state: ClusterState) -> bytes:
    """Restore a state as the new manager will, and return what its agent is to rehearse."""
    # Imported lazily, because the host's networks are down while a state is being converted.
    from manager.rpc.node_workload import node_workload

    store = Store(clock_ns=time.time_ns)
    store.restore(state.index, state.snapshot)
    return node_workload(store.view, state.node_id, whole_swarm=True).SerializeToString()


if __name__ == "__main__":
    sys.exit(main())
