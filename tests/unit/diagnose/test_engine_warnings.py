"""Where users see an engine's warnings about a task's container."""

from swarm import model
from swarm.contract import ENGINE_WARNING
from swarm.model import TaskState, TaskStatus
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.diagnose.health.services import judge_services

MESSAGE = f"started{ENGINE_WARNING}Limitation discarded."


def test_the_doctor_names_the_nodes_of_current_tasks():
    status = TaskStatus(state=TaskState.RUNNING, message=MESSAGE)
    states = {"a": TaskState.RUNNING, "b": TaskState.RUNNING, "c": TaskState.SHUTDOWN}
    spec = model.ServiceSpec(annotations=model.Annotations(name="db"))
    facts = ClusterFacts(
        now=0,
        services={"s": model.Service(id="s", spec=spec)},
        nodes={f"pi-{key}": model.Node(id=key) for key in states},
        tasks=[
            model.Task(service_id="s", node_id=key, desired_state=state, status=status)
            for key, state in states.items()
        ],
    )
    (text,) = [check.text for check in judge_services(facts) if check.fault == "engine-warning"]
    assert text == "the engine on pi-a, pi-b warns about db: Limitation discarded."
