"""Tests of the templates in services, secrets and configs."""

from __future__ import annotations

import re
import traceback

import pytest

from swarm.api.docker.swarmkit.specs_pb2 import ContainerSpec
from swarm.docker.task_templates import expand_container, expand_payload, expand_sample
from swarm.docker.template import TemplateError
from swarm.errors import PreconditionError
from swarm.model import Annotations, Driver, NodeDescription, Platform, Task

SERVICE = Annotations(name="db", labels={"tier": "back"})
TASK = Task(id="t1", service_id="s1", node_id="n1", slot=2, service_annotations=SERVICE)
NODE = NodeDescription(hostname="w1", platform=Platform(architecture="aarch64", os="linux"))
STORED = {("secret", "id1"): b"pa\xffss{{", ("config", "id2"): b"base", ("secret", "other"): b"no"}
SPEC = ContainerSpec(
    env=["MODE=a=b", "SLOT={{.Task.Slot}}", "UNSET"],
    secrets=[
        {"secret_id": "id1", "secret_name": "pw_v2", "file": {"name": "pw"}},
        {"secret_id": "late", "file": {"name": "late"}},
    ],
    configs=[{"config_id": "id2", "file": {"name": "/etc/base"}}],
)


def payload(data, driver="golang", **options):
    templating = Driver(name=driver) if driver else None
    return expand_payload(
        data,
        templating,
        spec=SPEC,
        task=TASK,
        node=NODE,
        read=lambda *key: STORED.get(key),
        **options,
    )


@pytest.mark.parametrize(
    ("template", "text"),
    [
        ("{{.Service.ID}} {{.Service.Name}} {{.Service.Labels}}", "s1 db map[tier:back]"),
        ("{{.Node.ID}} {{.Node.Hostname}}", "n1 w1"),
        ("{{.Node.Platform.OS}}/{{.Node.Platform.Architecture}}", "linux/aarch64"),
        ("{{.Task.ID}} {{.Task.Name}}", "t1 db.2.t1"),
        ("{{.Task}} {{.Node}}", "{t1 db.2.t1 2} {n1 w1 {aarch64 linux}}"),
        ('{{printf "%+v" .Node.Platform}}', "{Architecture:aarch64 OS:linux}"),
        ('{{join "-" .Service.Name .Task.Slot}}', "db-2"),
        ('{{if eq .Task.Slot "2"}}yes{{end}} {{len .Task.Slot}}', "yes 1"),
        ('{{index .Service.Labels "absent"}}', ""),
        # Docker refuses these, but stored services may contain them.
        ("{{if eq .Task.Slot 2}}yes{{end}} {{if lt .Task.Slot 10}}yes{{end}}", "yes yes"),
        ('{{join (split "a,b" ",") "-"}} {{printf "%02d" .Task.Slot}}', "a-b 02"),
    ],
)
def test_fields_and_functions(template, text):
    assert expand_container(ContainerSpec(env=[f"A={template}"]), TASK, NODE).env == [f"A={text}"]


def test_half_a_character_is_refused_in_a_field():
    with pytest.raises(TemplateError, match="not valid UTF-8"):
        expand_container(ContainerSpec(hostname='{{slice "é" 1}}'), TASK, NODE)


def test_the_slot_of_a_global_task_is_its_node():
    spec = ContainerSpec(hostname="{{.Task.Slot}}")
    assert expand_container(spec, Task(node_id="n1"), NODE).hostname == "n1"


def test_only_the_fields_that_docker_expands_are_expanded():
    def spec(slot):
        kept = "{{.Task.Slot}}"
        volume = {"labels": {kept: slot}, "driver_config": {"name": kept, "options": {"o": slot}}}
        return ContainerSpec(
            hostname=slot,
            env=[f"{kept}={slot}", kept],
            args=[kept],
            labels={"a": kept},
            mounts=[{"source": slot, "target": slot, "volume_options": volume}, {"target": "/b"}],
        )

    original = spec("{{.Task.Slot}}")
    assert expand_container(original, TASK, NODE) == spec("2")
    assert original == spec("{{.Task.Slot}}")


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        (
            {"hostname": "{{.Task.Solt}}"},
            "hostname failed: no field 'Solt' (fields: ID, Name, Slot)",
        ),
        ({"env": ["A={{.Service.Labels.absent}}"]}, "env A failed: no field 'absent'"),
        ({"env": ['A={{secret "pw"}}']}, "unknown function 'secret'"),
        ({"env": ['A={{join "-" 1}}']}, "must be strings"),
        ({"mounts": [{"target": "/{{"}]}, "mount target failed"),
    ],
)
def test_a_sample_task_shows_mistakes(spec, message):
    with pytest.raises(TemplateError, match=re.escape(message)):
        expand_sample(ContainerSpec(**spec), SERVICE)


def test_a_sample_task_has_the_labels_of_its_service():
    spec = ContainerSpec(hostname="{{.Service.Labels.tier}}{{.Task.Slot}}")
    assert expand_sample(spec, SERVICE).hostname == "back1"


def test_a_payload_includes_secrets_configs_and_variables_verbatim():
    data = (
        b'\xfe{{secret "pw"}} {{config "/etc/base"}} {{env "MODE"}}{{env "UNSET"}} {{env '
        b'"SLOT"}} {{.Task.Slot}}\n'
    )
    assert payload(data) == b"\xfepa\xffss{{ base a=b 2 2\n"
    assert payload(data, driver=None) == data


def test_payload_errors():
    for name in ("pw_v2", "other", "/etc/base"):
        with pytest.raises(TemplateError, match=f"secret target {name} not found"):
            payload(b'{{secret "%s"}}' % name.encode())
    with pytest.raises(PreconditionError, match="not available"):
        payload(b'{{secret "late"}}')
    with pytest.raises(TemplateError, match="use 'golang'"):
        payload(b"", driver="jinja")
    with pytest.raises(TemplateError, match="too much time or memory"):
        payload(b'{{range 999999999}}{{secret "pw"}}{{end}}')


def test_the_largest_config_is_within_the_budget():
    data = (b"x" * 990 + b"{{.Task.Slot}}") * 1000
    assert len(payload(data)) == 991_000


def logged_error(template, **options):
    with pytest.raises(TemplateError) as caught:
        payload(template.encode(), **options)
    assert caught.value.__context__ is None
    return "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize("value", ['(secret "pw")', '(slice (secret "pw") 1 | upper)'])
@pytest.mark.parametrize(
    "action",
    [
        "X | truncate 8",
        "range X}}{{end",
        "config X",
        "secret X",
        "X 1",
        "slice X 0 1 2",
        "pad 1 X X",
    ],
)
def test_an_error_does_not_depend_on_an_included_secret(monkeypatch, action, value):
    template, errors = "{{/*\n*/}}{{if 1}}\n{{" + action.replace("X", value) + "}}{{end}}", set()
    for content in (b"correct horse", b"battery"):
        monkeypatch.setitem(STORED, ("secret", "id1"), content)
        errors.add(logged_error(template, is_secret=False))
    (error,) = errors
    assert "line 3 of the template" in error


@pytest.mark.parametrize(
    "action",
    ["staple", ".staple", "$staple", "1staple", "if staple", "end staple", "define staple"],
)
def test_an_error_quotes_a_config_but_not_a_secret(action):
    template = "\n{{" + action + "}}"
    assert "staple" in logged_error(template, is_secret=False)
    assert "staple" not in logged_error(template)
    assert "line 2 of the template" in logged_error(template)
