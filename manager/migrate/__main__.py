"""The converter of a Docker manager's files, which ``swarm migrate`` runs as a subprocess.

Usage: ``python -m manager.migrate DIRECTORY``, with the unlock key, if any, on standard input. The
first line of the output is JSON: the report, or an object with ``Error`` and ``Status``. With
``--state``, the compressed ``ClusterState`` follows. It contains all of the swarm's keys, so it
goes through a pipe and never into a file.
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
from manager.store.limits import MAX_STATE_BYTES, MIB
from swarm.errors import ExhaustedError, SwarmError
from swarm.identity.unlock import parse_unlock_key


def main() -> int:
    parser = ArgumentParser(prog="python -m manager.migrate", description="Convert a Docker swarm.")
    parser.add_argument("directory", type=Path, help="such as /var/lib/docker/swarm")
    parser.add_argument("--state", action="store_true", help="write the state after the report")
    parser.add_argument(
        "--drained", action="append", default=[], metavar="TASK", help="replace this stopped task"
    )
    options = parser.parse_args()
    try:
        text = sys.stdin.readline().strip()
        unlock_key = parse_unlock_key(text) if text else None
        docker = read_docker_state(options.directory, unlock_key)
        converted = convert(docker, time.time_ns(), set(options.drained))
        size = len(converted.state.snapshot)
        limit = min(MAX_STATE_BYTES.values())
        if size > limit:
            raise ExhaustedError(
                f"the swarm's state has {size // MIB} MiB, and the limit is"
                f" {limit // MIB} MiB: remove secrets and configs that are not in use"
            )
    except SwarmError as error:
        print(json.dumps({"Error": str(error), "Status": error.status}))
        return 1
    print(json.dumps(describe(docker, converted.view, converted.findings)), flush=True)
    if options.state:
        sys.stdout.buffer.write(zlib.compress(converted.state.SerializeToString()))
    return 0


if __name__ == "__main__":
    sys.exit(main())
