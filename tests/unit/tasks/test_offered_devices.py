"""The labels for devices, and what a node offers."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from support.waiting import until

from agent import config
from agent.tasks import devices as offered
from swarm.errors import InvalidArgumentError, PermissionDeniedError
from swarm.model import Annotations, Task
from swarm.settings import devices
from swarm.settings.devices import DEVICES, PRIVILEGED, Device


def test_entries_of_the_label() -> None:
    parsed = devices.parse_devices("/dev/dri/, /dev/b:wr\n/dev/a:/dev/x /dev/a:/y:m,/dev/dri")
    assert parsed == (
        Device("/dev/a", "/dev/x"),
        Device("/dev/a", "/y", "m"),
        Device("/dev/b", "/dev/b", "rw"),
        Device("/dev/dri", "/dev/dri"),
    )
    assert devices.parse_devices(devices.format_devices(parsed)) == parsed


@pytest.mark.parametrize(
    "text",
    [
        *("fuse", "/dev", "/etc/passwd", "/dev/../etc", "/dev//a", "/dev/a:", "/dev/a:rr"),
        *("/dev/a:/b:/c", "/dev/a:b", "/dev/a:/x,/dev/b:/x", "/dev/" + "a" * devices.MAX_PATH),
        ",".join(f"/dev/{number}" for number in range(devices.MAX_DEVICES + 1)),
    ],
    ids=lambda text: text[:20],
)
def test_invalid_entries(text: str) -> None:
    with pytest.raises(InvalidArgumentError, match=f"^label {DEVICES}: "):
        devices.parse({DEVICES: text})


@pytest.mark.parametrize("pattern", ["fuse", "/devices", "/dev/../etc", "/*"])
def test_a_node_allows_only_paths_below_dev(pattern: str) -> None:
    with pytest.raises(InvalidArgumentError, match="not a path below /dev"):
        config.load(config.parse_flags(["--config=/dev/null", f"--allow-devices={pattern}"]))


def test_only_devices_are_offered(tmp_path: Path) -> None:
    (tmp_path / "stick").symlink_to("/dev/null")
    (tmp_path / "unplugged").symlink_to("/dev/no-such-device")
    (tmp_path / "a:b").symlink_to("/dev/null")
    (tmp_path / "directory").symlink_to("/dev")
    (tmp_path / "file").touch()
    assert offered.find_devices([str(tmp_path), "/dev/zer?"]) == {f"{tmp_path}/stick", "/dev/zero"}
    everything = offered.find_devices(["/dev"])
    assert {"/dev/null", "/dev/zero"} <= everything
    assert not [path for path in everything if path.startswith(("/dev/pts", "/dev/std"))]


async def test_the_offer_follows_the_devices_up_to_a_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(offered, "SCAN_SECONDS", 0.001)
    monkeypatch.setattr(offered, "MAX_OFFER", len(f"{tmp_path}/a"))
    watcher, changes = offered.DeviceWatcher(config.Options(allow_devices=(str(tmp_path),))), []
    assert watcher.labels == {}
    running = asyncio.create_task(watcher.run(lambda: changes.append(watcher.labels)))
    for name in "ab":
        (tmp_path / name).symlink_to("/dev/null")
    await until(lambda: changes)
    running.cancel()
    assert changes == [{DEVICES: f"{tmp_path}/a"}]


@pytest.mark.parametrize(
    ("labels", "allowing"),
    [
        ({DEVICES: "/dev/zero"}, config.Options(allow_devices=("/dev/zero",))),
        ({PRIVILEGED: "true"}, config.Options(allow_privileged=True)),
    ],
)
async def test_the_node_itself_refuses_a_task(
    labels: dict[str, str], allowing: config.Options
) -> None:
    task = Task(id="t", service_annotations=Annotations(name="web", labels=labels))
    await offered.check_offered(allowing, task)
    for settings in (config.Options(), config.Options(allow_devices=("/dev/null",))):
        with pytest.raises(PermissionDeniedError, match=r"this node does not .* in daemon\.toml"):
            await offered.check_offered(settings, task)
