"""CI passes only if every test ran.

Tests ``.ci/run``, ``.ci/tests`` and the plugin ``support.harness.ci``, on a small project.
"""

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
RECORDED = """
import os
def test_{0}():
    with open("ran", "a") as file:
        file.write("{0}\\n")
    assert os.environ["BROKEN"] != "{0}"
"""
MAKEFILE = f"""
PYTEST = {sys.executable} -m pytest -p xdist.plugin -p pytest_randomly -p pytest_timeout -p support.harness.ci --import-mode=importlib
demo test-tools check:
\techo $@ >> ran; [ "$$BROKEN" != $@ ]
test:
\t$(PYTEST) -k "not distribution and not long" $(ARGS)
test-distribution:
\t$(PYTEST) -k distribution $(ARGS)
test-all:
\t$(PYTEST) -k long $(ARGS)
"""  # noqa: E501
FOLDERS = {
    "short": "lab",
    "distribution": "lab",
    "long_lab": "lab",
    "long_sim": "sim",
    "long_unit": "unit",
}


def ci(root: Path, source: str, reruns: int = 2, folder: str = "lab") -> tuple[int, str]:
    create(root, {f"{folder}/test_it.py": source})
    return run(root / ".ci/tests", str(reruns), "test")


def whole_ci(
    root: Path, broken: str = "", flaky: dict[str, list[str]] | None = None
) -> tuple[int, str]:
    files = {f"{folder}/test_{name}.py": RECORDED.format(name) for name, folder in FOLDERS.items()}
    for kind, names in (flaky or {}).items():
        files[f"lab/test_flaky_{kind}.py"] = FLAKY.format(names=names)
    create(root, files)
    (root / "deploy/testing").mkdir(parents=True)
    # The small project needs no bare system, and the other tests leave no idle time.
    for wrapper in ("deploy/testing/fresh.sh", ".ci/when-idle"):
        (root / wrapper).write_text('#!/bin/sh\nexec "$@"\n')
        (root / wrapper).chmod(0o755)
    return run(root / ".ci/run", BROKEN=broken)


def create(root: Path, tests: dict[str, str]) -> None:
    shutil.copytree(PROJECT / ".ci", root / ".ci")
    for name, source in tests.items():
        (root / "tests" / name).parent.mkdir(parents=True, exist_ok=True)
        (root / "tests" / name).write_text(source)
    (root / "pytest.ini").touch()
    (root / "Makefile").write_text(MAKEFILE)


def run(*command: Path | str, **variables: str) -> tuple[int, str]:
    variables |= {"CI": "true", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "MAKEFLAGS": ""}
    done = subprocess.run(
        command,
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


def test_a_whole_run_does_everything_once(tmp_path):
    status, output = whole_ci(tmp_path)
    assert status == 0, output
    assert output.endswith(": passed\n")
    ran = (tmp_path / "ran").read_text().split()
    assert sorted(ran) == sorted(["demo", "test-tools", "check", *FOLDERS])


@pytest.mark.parametrize(
    "broken", ["test-tools", "check", "distribution", "short", "long_lab", "long_sim"]
)
def test_a_failure_in_any_job_fails_the_run(tmp_path, broken):
    status, output = whole_ci(tmp_path, broken)
    assert broken in (tmp_path / "ran").read_text().split(), output
    assert status != 0
    assert not output.endswith(": passed\n")


def test_jobs_that_run_side_by_side_share_the_two_reruns(tmp_path):
    status, output = whole_ci(tmp_path, flaky={"short": ["a", "b"], "distribution": ["c"]})
    assert status != 0
    assert "more than 2 tests needed a second run" in output
