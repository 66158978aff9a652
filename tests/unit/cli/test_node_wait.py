"""When ``swarm node wait`` gives up. The tests of the playbooks run it on real nodes."""

import pytest

from swarm.errors import DeadlineError
from swarm.model import ManagerStatus, Node, NodeRole, NodeSpec, NodeState, NodeStatus, Reachability
from swarmctl.cli.admin.node_wait import absent_managers
from swarmctl.cli.tree import call


def manager(name, state=NodeState.READY, reachability=Reachability.REACHABLE):
    return Node(
        id=name,
        spec=NodeSpec(desired_role=NodeRole.MANAGER),
        status=NodeStatus(state=state),
        manager_status=reachability and ManagerStatus(reachability=reachability),
    )


def test_every_manager_must_be_ready_and_reachable():
    nodes = [
        manager("well"),
        manager("down", NodeState.DOWN),
        manager("cut-off", reachability=Reachability.UNREACHABLE),
        manager("joining", reachability=None),
        Node(id="worker"),
    ]
    assert absent_managers(nodes) == ["cut-off", "down", "joining"]


def test_the_timeout_names_the_last_problem(tmp_path):
    with pytest.raises(DeadlineError, match=r"not healthy after 0 s .*absent\.sock"):
        call(["--host", f"unix://{tmp_path}/absent.sock", "node", "wait", "--timeout=0"])
