"""What the containers of all image tasks on this host share."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from agent.engines.host import HostEngine
from agent.engines.plugins import Plugins
from agent.networks import Networks
from agent.session.service import Session


@dataclass(kw_only=True)
class ImageHost:
    """This node, as an image task sees it.

    Attributes:
        session: provides the tasks' secrets and configs.
        plugins: connect the engine to the networks.
    """

    run_dir: Path
    state_dir: Path
    node_id: str
    hostname: str
    session: Session
    networks: Networks
    plugins: Plugins
    engine: HostEngine
