"""Reads a list of ports as JSON, and prints a verdict for each. A failure has the status 1."""

from __future__ import annotations

import json
import sys

from swarm.errors import HostError
from swarmctl.exposure.judge import judge_ports

if __name__ == "__main__":
    try:
        json.dump(judge_ports(**json.load(sys.stdin)), sys.stdout)
    except (HostError, OSError) as error:
        sys.exit(str(error))
