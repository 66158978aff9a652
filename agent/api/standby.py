"""Entry point for the process that keeps ``docker.sock`` open during an upgrade from 0.3.0.

Compatibility with 0.3 and earlier: that release runs this file by its path. See
:mod:`agent.keeper.legacy`.
"""

import os
import sys

if __name__ == "__main__":
    os.execl(sys.executable, sys.executable, "-P", "-m", "agent.keeper.legacy", *sys.argv[1:])  # noqa: S606
