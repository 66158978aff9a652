"""The build compiles the programs of the fast path, or says that it cannot."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[2]


def test_without_a_compiler_it_warns_and_leaves_no_stale_programs(tmp_path: Path) -> None:
    folder, script = tmp_path / "agent" / "fastpath", tmp_path / "deploy" / "build_programs.py"
    shutil.copytree(ROOT / "agent" / "fastpath", folder, ignore=shutil.ignore_patterns("*.o"))
    script.parent.mkdir()
    shutil.copy(ROOT / "deploy" / script.name, script)

    def build(**environment: str) -> tuple[str, list[str]]:
        done = subprocess.run(
            [sys.executable, script],
            env=os.environ | environment,
            capture_output=True,
            text=True,
            check=True,
        )
        return done.stderr, sorted(path.name for path in folder.glob("*.o"))

    assert build() == ("", ["esp.o", "host.o", "router.o", "sealed.o"])
    assert bytes(tmp_path) not in (folder / "host.o").read_bytes()
    warning, objects = build(CLANG="/nonexistent")
    assert "building without the fast path" in warning
    assert objects == []
