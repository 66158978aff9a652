"""Prints the checks of this host as JSON, for a daemon that a manager's doctor has asked.

The argument is the swarm's data path port.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

from swarm.contract import STATE_DIR
from swarmctl.diagnose.local.host import check_configuration

if __name__ == "__main__":
    checks = check_configuration(Path(STATE_DIR), daemon_runs=True, vxlan_port=int(sys.argv[1]))
    fields = ("name", "status", "text", "fault", "fix", "is_note")
    json.dump([{name: getattr(check, name) for name in fields} for check in checks], sys.stdout)
