"""Tests the kernel's features and prints the results as JSON.

``swarm doctor`` runs this module as a program, so that the test works while the daemon is down.
"""

from __future__ import annotations

import dataclasses
import json
import sys

from agent.dataplane.kernel.features import try_features

if __name__ == "__main__":
    # A host without IPsec is healthy: it refuses encrypted networks and runs all others.
    results = []
    for feature in try_features():
        result = dataclasses.asdict(feature)
        if feature.name == "IPsec":
            result["optional"] = True
        results.append(result)
    json.dump(results, sys.stdout)
