"""Driver options that Docker accepts for an overlay network, and that have no effect there."""

from __future__ import annotations

from typing import Final

WITHOUT_EFFECT: Final = {"com.docker.network.enable_ipv6": "--ipv6"}
"""With the flag that does what each seems to do."""
