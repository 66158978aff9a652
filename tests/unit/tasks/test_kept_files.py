"""The settings and layers of the image that holds a container's kept files."""

import pytest

from agent.tasks.kept_files import MAX_LAYERS, SPARE_BYTES, inherited, must_merge

LARGE = 10 * SPARE_BYTES


@pytest.mark.parametrize(
    ("first_size", "size", "layers", "expected"),
    [
        (None, LARGE, 3, False),
        ("", LARGE, 3, False),
        ("0", LARGE, 3, False),
        ("10", SPARE_BYTES, 3, False),
        (str(LARGE), 2 * LARGE, 3, False),
        (str(LARGE), 3 * LARGE, 3, True),
        ("10", 10, MAX_LAYERS, True),
    ],
)
def test_layers_are_merged_when_they_are_many_or_large(first_size, size, layers, expected):
    labels = {"overswarm.kept-files": first_size}
    config = {"Labels": None if first_size is None else labels}
    image = {"Size": size, "RootFS": {"Layers": ["layer"] * layers}, "Config": config}
    assert must_merge(image) is expected


def test_an_image_without_settings_changes_nothing_but_those_of_the_task():
    earlier = {
        "Cmd": ["serve"],
        "Entrypoint": None,
        "User": "app",
        "Hostname": "0123456789ab",
        "Env": ["PATH=/app", "TASK=old"],
        "Labels": {"vendor": "acme", "task": "old"},
        "Volumes": {"/data": {}},
    }
    request = {"Env": ["TASK=new"], "Labels": {"task": "new"}, "ExposedPorts": {"80/tcp": {}}}
    assert inherited(earlier, request) == {
        "Cmd": ["serve"],
        "User": "app",
        "Env": ["PATH=/app", "TASK=new"],
        "Labels": {"vendor": "acme", "task": "new"},
        "Volumes": {"/data": {}},
        "ExposedPorts": {"80/tcp": {}},
    }
