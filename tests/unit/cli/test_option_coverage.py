"""``tests/lab/test_options.py`` leaves out no command, option or field without saying so."""

from __future__ import annotations

import re

from support.options.commands import COMMANDS, READ_ONLY, UNTRIED, options_of, tree
from support.options.requests import REQUESTS, field_paths

from swarm.api.docker.swarmkit.specs_pb2 import ClusterSpec, NodeSpec
from swarmctl.engineapi.handlers.swarm import _INIT_KEYS, _JOIN_KEYS

TREE = dict(tree())


def test_every_option_of_a_command_that_changes_something_is_tried():
    changing = [name for name in TREE if not re.fullmatch(READ_ONLY, name.split()[-1])]
    assert {name for name in changing if options_of(name, TREE[name])} == COMMANDS.keys()


def test_the_tables_name_only_options_that_exist():
    for name in COMMANDS.keys() | UNTRIED.keys():
        existing = {word for parameter in TREE[name].params for word in parameter.opts}
        named = set(UNTRIED.get(name, "").split()) - {"*"}
        named |= set(COMMANDS[name].options if name in COMMANDS else ())
        assert named <= existing, name


def test_a_modal_option_is_part_of_a_mode():
    for name, command in (COMMANDS | REQUESTS).items():
        modes = " ".join(mode.line + getattr(mode, "body", "") for mode in command.modes.values())
        assert [option for option in command.modal.split() if option not in modes] == [], name


def test_every_field_of_a_request_is_tried():
    def tried(name):
        return {*REQUESTS[name].options, *REQUESTS[name].modal.split()} - {"Unknown"}

    cluster = set(field_paths(ClusterSpec.DESCRIPTOR))
    assert tried("POST /swarm/update") == cluster
    assert tried("POST /nodes/{name}/update") == set(field_paths(NodeSpec.DESCRIPTOR))
    assert tried("POST /swarm/init") >= {f"Spec.{path}" for path in cluster}
    assert {path.partition(".")[0].lower() for path in tried("POST /swarm/init")} == set(_INIT_KEYS)
    assert set(map(str.lower, tried("POST /swarm/join"))) == set(_JOIN_KEYS)
