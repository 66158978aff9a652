"""Runs ``swarm WORD...`` on a lab host, for ``support.harness.forks``.

Usage: ``swarm_command.py NETNS UTS WORD...``.
"""

import sys

from swarmctl.cli.main import main
from swarmctl.lab.enter import enter

if __name__ == "__main__":
    enter(*sys.argv[1:3])
    sys.argv[:3] = ["swarm"]
    main()
