"""Tests the kernel's features and prints the results as JSON.

``swarm doctor`` runs this module as a program, so that the test works while the daemon is down.
"""

from __future__ import annotations

import dataclasses
import json
import sys

from agent.dataplane.kernel.features import require_bridges, try_features
from swarm.errors import HostError

if __name__ == "__main__":
    # A host without IPsec is healthy: it refuses encrypted networks and runs all others.
    results = []
    features = try_features()
    for feature in features:
        result = dataclasses.asdict(feature)
        if feature.name == "IPsec":
            result["optional"] = True
        results.append(result)
    try:
        if len(features) > 1:  # Otherwise no feature can be tested, and the result says why.
            require_bridges()
    except HostError as error:
        bridges = {"name": "bridge filtering", "needed_for": "bridged networks", "optional": True}
        results.append(bridges | {"error": str(error)})
    json.dump(results, sys.stdout)
