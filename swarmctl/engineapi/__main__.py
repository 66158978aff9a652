"""``python -m swarmctl.engineapi`` serves Docker's Engine API; the daemon starts it."""

import os
import sys

from swarm.process.footprint import prepare

if __name__ == "__main__":
    prepare()
    # aiohttp would read the certificates of all public authorities, while the first client waits.
    os.environ["SSL_CERT_FILE"] = os.devnull
    from swarmctl.engineapi.process import main

    sys.exit(main())
