"""``swarm_command.py NETNS UTS WORD...`` is ``swarm WORD...`` on a host of a lab, for ``support.harness.forks``."""

import sys

from swarmctl.cli.main import main
from swarmctl.lab.enter import enter

if __name__ == "__main__":
    enter(*sys.argv[1:3])
    sys.argv[:3] = ["swarm"]
    main()
