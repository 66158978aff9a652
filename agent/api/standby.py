"""A keeper of release 0.3.0 runs this file after an upgrade; see :mod:`agent.keeper.legacy`."""

import os
import sys

if __name__ == "__main__":
    os.execl(sys.executable, sys.executable, "-P", "-m", "agent.keeper.legacy", *sys.argv[1:])  # noqa: S606
