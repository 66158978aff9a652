"""``python -m agent`` runs the daemon."""

import gc
import signal
import sys

from swarm.process.footprint import prepare
from swarm.process.name import set_process_name

if __name__ == "__main__":
    # Loading takes seconds on a busy host, and a stop during that time must count as a clean one.
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    set_process_name("swarm-agent")
    prepare()
    from agent.daemon import main
    from swarm.process.stderr import write_in_background

    write_in_background()
    status = main()
    gc.freeze()  # On a full host, the final garbage collections would delay the next daemon.
    sys.exit(status)
