"""The check that ``make package`` applies to every binary that it bundles."""

from __future__ import annotations

import runpy
import shutil
from pathlib import Path

import pytest

pytestmark = pytest.mark.long  # needs binutils

problems = runpy.run_path(str(Path(__file__).parents[3] / "deploy/packaging/portability.py"))[
    "problems"
]


def test_a_newer_c_library_is_found(tmp_path):
    program = Path(shutil.copy("/usr/bin/true", tmp_path))
    assert not list(problems(tmp_path))
    program.write_bytes(program.read_bytes().replace(b"GLIBC_2.34\0", b"GLIBC_2.35\0"))
    assert list(problems(tmp_path)) == ["true needs GLIBC_2.35"]


def test_a_library_must_be_bundled_unless_every_host_has_it(tmp_path):
    shutil.copy("/usr/bin/bash", tmp_path)
    assert "bash needs libtinfo.so.6" in problems(tmp_path)
    (tmp_path / "libtinfo.so.6").touch()
    assert "bash needs libtinfo.so.6" not in problems(tmp_path)


def test_a_directory_without_binaries_proves_nothing(tmp_path):
    assert list(problems(tmp_path)) == [f"{tmp_path} has no binaries"]
