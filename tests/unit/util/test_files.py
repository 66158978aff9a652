"""The codec of state files."""

import json
from dataclasses import asdict

import pytest

from agent.networks import Attachment, ServiceConfig, Stage
from agent.networks.files import NetworkFiles
from swarm.errors import HostError
from swarm.util import files

TEXTS = ("attachment_id", "network_id", "target", "container_id", "container_name", "netns", "mac")
ENDPOINT = Attachment(
    **dict.fromkeys((*TEXTS, "interface", "endpoint_id"), "x"),
    addresses=("10.0.0.2/24",),
    labels={"a": "b"},
    service=ServiceConfig(virtual_ips=("10.0.0.9",), stage=Stage.DRAINING),
)


def test_an_endpoint_is_stored_as_release_0_2_0_stores_it(tmp_path):
    files.write_json(tmp_path / "f", ENDPOINT)
    assert (tmp_path / "f").read_text() == json.dumps(asdict(ENDPOINT), indent=1) + "\n"
    loaded = files.load(Attachment, tmp_path / "f")
    assert loaded == ENDPOINT
    assert loaded.service.stage is Stage.DRAINING
    assert [each.name for each in tmp_path.iterdir()] == ["f"]


def test_an_endpoint_with_keys_of_a_later_release_stays(tmp_path):
    directory, content = NetworkFiles(tmp_path), asdict(ENDPOINT)
    directory.prepare()
    content["later"] = content["service"]["later"] = [1]
    files.write_json(tmp_path / "attachments" / "x.json", content)
    assert directory.attachments() == [ENDPOINT]


@pytest.mark.parametrize(
    "change",
    [
        {"mac": 7},
        {"mac": None},
        {"addresses": "10.0.0.2/24"},
        {"labels": {"a": 1}},
        {"service": {"stage": "other"}},
        {"service": []},
    ],
)
def test_a_value_of_another_type_is_damage(tmp_path, change):
    files.write_json(tmp_path / "f", asdict(ENDPOINT) | change)
    with pytest.raises(HostError, match="f is damaged"):
        files.load(Attachment, tmp_path / "f")


@pytest.mark.parametrize("text", ["", "null", "[]", "{}"])
def test_a_missing_file_is_no_damage_but_an_empty_one_is(tmp_path, text):
    assert files.load(Attachment, tmp_path / "f") is None
    (tmp_path / "f").write_text(text)
    with pytest.raises(HostError, match="f is damaged"):
        files.load(Attachment, tmp_path / "f")


def test_a_failed_write_leaves_no_file_behind(tmp_path):
    (tmp_path / "taken").mkdir()
    with pytest.raises(HostError, match="cannot write"):
        files.replace_file(tmp_path / "taken", b"content")
    assert [path.name for path in tmp_path.iterdir()] == ["taken"]
