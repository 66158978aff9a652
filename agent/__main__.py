"""``python -m agent`` runs the daemon."""

import sys

from swarm.process.footprint import prepare

if __name__ == "__main__":
    prepare()
    from agent.daemon import main
    from swarm.process.stderr import write_in_background

    write_in_background()
    sys.exit(main())
