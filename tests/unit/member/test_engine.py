"""What a node reports about its container engine."""

from __future__ import annotations

import pytest

from agent.engines.facts import engine_facts
from agent.engines.host import HostEngine
from agent.lifecycle.supervision import first_of
from agent.member.engine import EngineWatcher
from agent.member.state import StateDirectory
from swarm.errors import WireError

INFO = {
    "ServerVersion": "28.5.2",
    "Labels": ["disk=ssd", "query=a=b", "bare"],
    "Plugins": {
        "Volume": ["local"],
        "Network": ["bridge"],
        "Authorization": None,
        "Log": ["local"],
    },
    "GenericResources": [
        {"NamedResourceSpec": {"Kind": "gpu", "Value": "GPU-1"}},
        {"DiscreteResourceSpec": {"Kind": "ssd", "Value": 3}},
    ],
}


def plugin(name, interface, *, enabled=True):
    return {"Name": name, "Enabled": enabled, "Config": {"Interface": {"Types": [interface]}}}


def test_labels_plugins_and_resources():
    plugins = [
        plugin("sshfs:latest", "docker.volumedriver/1.0"),
        plugin("off:latest", "docker.logdriver/1.0", enabled=False),
        plugin("other:latest", "example.volumedriver/1.0"),
    ]
    facts = engine_facts(INFO, plugins)
    assert facts.engine.engine_version == "28.5.2"
    assert facts.engine.labels == {"disk": "ssd", "query": "a=b"}
    assert [(each.type, each.name) for each in facts.engine.plugins] == [
        ("Log", "local"),
        ("Network", "bridge"),
        ("Volume", "local"),
        ("Volume", "sshfs:latest"),
    ]
    named, counted = facts.resources.generic
    assert (named.named_resource_spec.kind, named.named_resource_spec.value) == ("gpu", "GPU-1")
    assert (counted.discrete_resource_spec.kind, counted.discrete_resource_spec.value) == ("ssd", 3)


@pytest.mark.parametrize("info", [None, {"Labels": [1]}, {"GenericResources": [{}]}])
def test_malformed_answer(info):
    with pytest.raises(WireError):
        engine_facts(info, [])


async def test_labels_are_kept_while_the_engine_is_away(tmp_path):
    earlier = StateDirectory(tmp_path)
    earlier.learn_engine(engine_facts(INFO, []))
    await earlier.load()  # follows the write
    state = StateDirectory(tmp_path)
    await state.load_learned()
    engine = HostEngine(tmp_path / "no.sock")
    watcher = EngineWatcher(engine, state)
    await first_of(engine.run(), watcher.refresh())
    assert watcher.facts == engine_facts(INFO, [])
