import pytest

from swarmctl.deploy.rebuilds import is_rebuild

CONFIG = {"Cmd": ["serve"], "Labels": {"own": "1", "com.docker.compose.version": "2.26.0"}}
IMAGE = {
    "Id": "sha256:1",
    "Created": "2026-01-01T00:00:00Z",
    "Os": "linux",
    "Architecture": "arm",
    "Variant": "v7",
    "RootFS": {"Type": "layers", "Layers": ["sha256:a"]},
    "Config": CONFIG,
}


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"Id": "sha256:2", "Created": "2026-02-02T00:00:00Z"}, True),
        ({"Config": CONFIG | {"Labels": {"own": "1", "com.docker.compose.version": "5"}}}, True),
        ({"Config": CONFIG | {"Labels": {"own": "1"}, "Image": "sha256:3"}}, True),
        ({"Config": CONFIG | {"Labels": {"own": "2"}}}, False),
        ({"Config": CONFIG | {"Labels": None}}, False),
        ({"Config": CONFIG | {"Cmd": ["other"]}}, False),
        ({"RootFS": {"Type": "layers", "Layers": ["sha256:b"]}}, False),
        ({"Architecture": "amd64"}, False),
        ({"Variant": "v6"}, False),
    ],
)
def test_only_files_and_settings_count(change, expected):
    assert is_rebuild(IMAGE | change, IMAGE, "") is expected


@pytest.mark.parametrize(
    ("platform", "expected"),
    [
        ("linux/arm", True),
        ("linux/arm/v7", True),
        ("linux/arm/v6", False),
        ("linux/amd64", False),
        ("linux", True),
        ("amd64", False),
    ],
)
def test_the_description_must_be_of_the_wanted_platform(platform, expected):
    assert is_rebuild(IMAGE, IMAGE, platform) is expected


def test_images_that_the_engine_cannot_describe_count_as_different():
    assert not is_rebuild({"RootFS": {}}, {"RootFS": {}}, "")
