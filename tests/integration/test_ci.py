"""CI passes only if every test ran: ``.ci/tests`` and the plugin ``support.ci``, on a small project."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

PROJECT = Path(__file__).resolve().parents[2]
FLAKY = """
import pathlib, pytest
@pytest.mark.parametrize("name", {names})
def test_flaky(name):
    ran = pathlib.Path(name).exists()
    pathlib.Path(name).touch()
    assert ran
"""


def ci(root: Path, source: str, reruns: int = 2, folder: str = "lab") -> tuple[int, str]:
    shutil.copytree(PROJECT / ".ci", root / ".ci")
    (root / "tests" / folder).mkdir(parents=True)
    (root / "tests" / folder / "test_it.py").write_text(source)
    (root / "pytest.ini").touch()
    (root / "Makefile").write_text(
        f"test:\n\t{sys.executable} -m pytest -p xdist.plugin -p pytest_randomly -p support.ci $(ARGS)\n"
    )
    variables = {"CI": "true", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "MAKEFLAGS": ""}
    done = subprocess.run(
        [root / ".ci/tests", str(reruns), "test"],
        env={**os.environ, **variables, "PYTHONPATH": str(PROJECT / "tests")},
        capture_output=True,
        text=True,
        check=False,
    )
    return done.returncode, done.stdout + done.stderr


def test_two_flaky_tests_pass_and_are_named(tmp_path):
    status, output = ci(tmp_path, FLAKY.format(names=["a", "b c"]))
    assert status == 0, output
    assert "flaky: tests/lab/test_it.py::test_flaky[b c]\n" in output


@pytest.mark.parametrize(
    ("source", "options", "error"),
    [
        (FLAKY.format(names=["a", "b", "c"]), {}, "too many tests failed"),
        (FLAKY.format(names=["a"]), {"reruns": 0}, "too many tests failed"),
        (FLAKY.format(names=["a"]), {"folder": "unit"}, "does not depend on timing"),
        (
            FLAKY.format(names=["a"]) + "def test_stop(): pytest.exit('stop')",
            {},
            "ended before all tests had run",
        ),
        ("def test_broken(): assert False", {}, "1 failed"),
        ("import pytest\ndef test_skip(): pytest.skip('no kernel')", {}, "skipped in CI"),
        ("import pytest\ndef test_xfail(): pytest.xfail()", {}, "skipped in CI"),
        ("import pytest\npytest.importorskip('absent')", {}, "skipped in CI"),
    ],
    ids=["three", "spent", "unit", "stopped", "broken", "skip", "xfail", "module"],
)
def test_anything_else_fails(tmp_path, source, options, error):
    status, output = ci(tmp_path, source, **options)
    assert status != 0
    assert error in output
    assert "flaky: " not in output


def test_a_listed_skip_passes(tmp_path):
    source = "import pytest\ndef test_skip(): pytest.skip('this kernel has ESP')"
    assert ci(tmp_path, source)[0] == 0
