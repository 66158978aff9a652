"""A container cannot open the host's devices, with or without the runtime's device filter."""

from __future__ import annotations

import os
import stat
import subprocess

import pytest

from agent.runtime import bundle, confinement, mounts
from agent.runtime.spec import Mount


@pytest.mark.parametrize("without_filter", [False, True])
async def test_devices_are_refused(runtime, make_spec, tmp_path, monkeypatch, without_filter):
    for module in (bundle, confinement, mounts) if without_filter else ():
        monkeypatch.setattr(module, "can_filter_devices", lambda: False)
    submount = tmp_path / "tree/dev"
    submount.mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "none", submount], check=True)  # noqa: ASYNC221
    try:
        # No driver has this number, so a permitted attempt fails with "No such device".
        os.mknod(submount / "node", stat.S_IFCHR | 0o600, os.makedev(60, 0))
        script = "cat /dev/null /tree/dev/node; mknod /dev/node c 60 0 && cat /dev/node"
        spec = make_spec(
            *("sh", "-c", f"({script}) 2>/tree/dev/errors"),
            mounts=(Mount(source=str(submount.parent), target="/tree"),),
        )
        await runtime.create(spec)
        await runtime.start(spec.id)
        await runtime.wait(spec.id)
        errors = (submount / "errors").read_text().splitlines()
    finally:
        subprocess.run(["umount", "--lazy", submount], check=True)  # noqa: ASYNC221
    refusals = ("node: Operation not permitted", "node: Permission denied")
    assert [line.endswith(refusals) for line in errors] == [True, True], errors
