"""``python -m manager`` runs a manager; the agent's supervisor starts it."""

import sys
from argparse import ArgumentParser
from pathlib import Path

from swarm.process.footprint import imported, prepare
from swarm.process.name import set_process_name

if __name__ == "__main__":
    set_process_name("swarm-manager")
    prepare()
    from manager.process.front import Front
    from swarm.process.log import LEVELS, configure

    parser = ArgumentParser(prog="python -m manager", description="Run a swarm manager.")
    parser.add_argument("--state-dir", type=Path, required=True, help="contains manager.json")
    parser.add_argument("--run-dir", type=Path, required=True, help="for sockets")
    parser.add_argument("--log-level", choices=LEVELS, default="info")
    parser.add_argument(
        "--unlock", action="store_true", help="read the unlock key from standard input"
    )
    options = parser.parse_args()
    configure(level=options.log_level)
    # Memory that the garbage collector never touches stays shared with the front process.
    imported()
    # Fork before the remaining imports, which the front process does not need.
    front = Front.fork()

    from manager.daemon import main

    sys.exit(main(options, front))
