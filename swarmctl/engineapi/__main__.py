"""``python -m swarmctl.engineapi`` serves Docker's Engine API; the daemon starts it."""

import os
import sys

from swarm.process.footprint import prepare
from swarm.process.name import set_process_name

if __name__ == "__main__":
    set_process_name("swarm-api")
    prepare()
    # Stop aiohttp from loading all public CA certificates, which would delay the first client.
    os.environ["SSL_CERT_FILE"] = os.devnull
    from swarmctl.engineapi.process import main

    sys.exit(main())
