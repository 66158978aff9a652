"""The networks ``host`` and ``bridge``, which exist on every engine and which services may use.

Managers store them, with a label, when the first service needs them. Their ids are fixed, because
clients look up a network's id before they create the service. A cluster that came from Docker Swarm
keeps the ids that it had there.
"""

from __future__ import annotations

from typing import Final

from swarm.contract import PREDEFINED_LABEL
from swarm.model import Annotations, Driver, Network, NetworkSpec

HOST: Final = "host"

PREDEFINED: Final = tuple(
    Network(
        id=f"0predefined0{name}".ljust(25, "0"),
        spec=NetworkSpec(
            annotations=Annotations(name=name, labels={PREDEFINED_LABEL: "true"}),
            driver_config=Driver(name=name),
        ),
        driver_state=Driver(name=name),
    )
    for name in ("bridge", HOST)
)
