"""CI passes only if every test ran.

Tests ``.ci/run``, ``.ci/tests``, the Makefile's targets for tests and the plugins in
``support.harness``, on a small project.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

PROJECT = Path(__file__).resolve().parents[2]
FOLDERS = sorted(
    {path.relative_to(PROJECT / "tests").parts[0] for path in PROJECT.glob("tests/**/test_*.py")}
)
KINDS = ("short", "hypothesis", "long", "long_distribution", "release", "long_release")
"""The markers of a test, joined by underscores."""

FLAKY = """
import pathlib, pytest
@pytest.mark.parametrize("name", {names})
def test_flaky(name):
    ran = pathlib.Path(name).exists()
    pathlib.Path(name).touch()
    assert ran
"""
RECORDED = """
import os, pytest
@pytest.mark.parametrize("name", [
    pytest.param(f"{folder}:{{kind}}", marks=[getattr(pytest.mark, m) for m in kind.split("_")])
    for kind in {kinds}
])
def test_it(name):
    with open("ran", "a") as file:
        print(name, file=file)
    assert os.environ["BROKEN"] != name
"""
PRIVILEGED = """
from support.harness.requirements import require_privileges
def test_anywhere(): pass
def test_privileged(): require_privileges()
"""
PLUGINS = (
    *("xdist.plugin", "pytest_randomly", "pytest_timeout"),
    *("support.harness.ci", "support.harness.costs", "support.harness.requirements"),
)
PROGRAMS = {
    ".venv/bin/pytest": f'exec {sys.executable} -m pytest -p {" -p ".join(PLUGINS)} "$@" -n 0',
    ".venv/bin/swarm": 'echo demo >> ran; [ "$BROKEN" != demo ]',
    ".venv/bin/codespell": 'echo check >> ran; [ "$BROKEN" != check ]',
    "deploy/packages.sh": 'case "$BROKEN $*" in tools*podman*) exit 1 ;; esac',
    "deploy/prepare-programs.sh": "echo /engines",
    "swarm/linux/capabilities.py": "",
    # The small project needs no bare system, and the other tests leave no idle time.
    "deploy/testing/fresh.sh": 'exec "$@"',
    "deploy/testing/with-python.sh": 'shift; exec "$@"',
    ".ci/when-idle": 'exec "$@"',
    **{f".venv/bin/{name}": "" for name in ("ruff", "mypy", "lint-imports")},
}
INSTALLED = (
    *("pyproject.toml", "deploy/requirements.txt", "deploy/build_stubs.py", "deploy/prepare.sh"),
    *("proto/README", "deploy/build_programs.py", ".venv/.installed", "agent/fastpath/router.o"),
)
"""In this order, make finds them up to date."""


def ci(root: Path, source: str, reruns: int = 2, folder: str = "lab") -> tuple[int, str]:
    create(root, {f"{folder}/test_it.py": source})
    return run(root / ".ci/tests", str(reruns), "test")


def create_suites(root: Path, more: dict[str, str] | None = None) -> None:
    """Create a project with a test of each kind in each of the real project's folders."""
    tests = {f"{name}/test_it.py": RECORDED.format(folder=name, kinds=KINDS) for name in FOLDERS}
    for path in ("unit/ports/test_it.py", "unit/tasks/test_secrets.py", "netns/linux/test_it.py"):
        tests[path] = PRIVILEGED
    create(root, tests | (more or {}))


def create(root: Path, tests: dict[str, str]) -> None:
    shutil.copytree(PROJECT / ".ci", root / ".ci")
    shutil.copy(PROJECT / "Makefile", root)
    files = {name: f"#!/bin/sh\n{script}\n" for name, script in PROGRAMS.items()}
    files |= dict.fromkeys(INSTALLED, "")
    files |= {f"tests/{name}": source for name, source in tests.items()}
    files["pytest.ini"] = "[pytest]\naddopts = --import-mode=importlib --disable-warnings"
    files["conftest.py"] = "def pytest_addoption(parser): parser.addoption('--hypothesis-profile')"
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
        (root / name).chmod(0o755)


def run(*command: Path | str, broken: str = "") -> tuple[int, str]:
    variables = {"CI": "true", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "MAKEFLAGS": ""}
    done = subprocess.run(
        command,
        env={**os.environ, **variables, "BROKEN": broken, "PYTHONPATH": str(PROJECT / "tests")},
        capture_output=True,
        text=True,
        check=False,
    )
    return done.returncode, done.stdout + done.stderr


def ran(root: Path) -> list[str]:
    return sorted((root / "ran").read_text().split())


def names(*kinds: str) -> list[str]:
    return [f"{folder}:{kind}" for folder in FOLDERS for kind in kinds]


def jobs() -> list[str]:
    return run(PROJECT / ".ci/run", "--list")[1].split()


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


@pytest.mark.parametrize(
    "together",
    [True, pytest.param(False, marks=pytest.mark.release)],
    ids=["together", "one by one"],
)
def test_the_jobs_run_every_test_that_is_not_for_releases(tmp_path, together):
    create_suites(tmp_path)
    for chosen in [[]] if together else [[job] for job in jobs()]:
        status, output = run(tmp_path / ".ci/run", *chosen)
        assert status == 0, output
        assert output.endswith(": passed\n")
        times = output.partition("minutes that the jobs took")[2]
        assert set(chosen or jobs()) <= set(times.split())
    once = names("short", "hypothesis", "long", "long_distribution")
    again = names("hypothesis", "long_distribution")
    on_newest_python = ["integration:short", "lab:short"]
    assert ran(tmp_path) == sorted(["demo", "check", *once, *again, *on_newest_python])


def test_the_pool_does_not_wait_for_the_newest_python(tmp_path):
    create_suites(tmp_path)
    wait = "timeout 120 sh -c 'until grep -qs hosts:long ran; do sleep 0.1; done'"
    (tmp_path / "deploy/testing/with-python.sh").write_text(f"#!/bin/sh\n{wait}\n")
    status, output = run(tmp_path / ".ci/run", "newest-python", "hosts")
    assert status == 0, output


def test_unprivileged_tests_end_with_the_reason_for_their_skips(tmp_path):
    create_suites(tmp_path)
    status, output = run(tmp_path / ".ci/run", "unprivileged")
    assert status == 0, output
    assert re.search(r"skipped tests: 3 =+\n +3  .*--privileged\n+=+ 3 passed, 3 skipped", output)


def test_a_missing_program_skips_its_tests_except_in_ci(tmp_path):
    source = "import subprocess\ndef test_it(): subprocess.run('etcd')\ndef test_other(): pass"
    create(tmp_path, {"unit/test_it.py": source})
    command = (f"--chdir={tmp_path}", "PATH=/nowhere")
    status, output = run("env", *command, "CI=", ".venv/bin/pytest")
    assert status == 0, output
    assert "1  not installed: etcd\n" in output
    status, output = run("env", *command, ".venv/bin/pytest")
    assert status != 0
    assert "skipped in CI" in output


def test_a_failure_is_printed_even_if_the_run_never_ends(tmp_path):
    source = "import os\ndef test_it(): assert 1 == 2\ndef test_end(): os._exit(9)"
    create(tmp_path, {"unit/test_it.py": source})
    status, output = run(
        "env", f"--chdir={tmp_path}", ".venv/bin/pytest", "--randomly-dont-reorganize"
    )
    assert status == 9
    assert re.search(r"\nfailure: \S+::test_it: .*assert 1 == 2", output)


def test_the_demo_asks_for_privileges_before_it_installs_anything(tmp_path):
    create(tmp_path, {})
    shutil.copy(PROJECT / "swarm/linux/capabilities.py", tmp_path / "swarm/linux")
    (tmp_path / ".venv/.installed").unlink()
    for capability in ("net_admin", "sys_admin"):
        without = ("setpriv", f"--bounding-set=-{capability}", "--inh-caps=-all")
        status, output = run(*without, "make", "-C", tmp_path, "demo")
        assert status != 0
        assert "in a container, use --privileged" in output
        assert not (tmp_path / ".venv/.installed").exists()


def test_a_release_runs_the_others(tmp_path):
    create_suites(tmp_path)
    status, output = run("make", "-C", tmp_path, "test-release", "ARGS=tests")
    assert status == 0, output
    assert ran(tmp_path) == sorted(names("release", "long_release"))


def test_the_workflow_has_every_job():
    workflow = (PROJECT / ".github/workflows/test.yml").read_text()
    assert re.findall(r"job: \[(.*)\]", workflow) == [", ".join(jobs())]


def test_the_costs_of_each_test_are_kept(tmp_path):
    create_suites(tmp_path)
    _, output = run(tmp_path / ".ci/run", "hosts")
    assert re.search(r"(?m)^ +\d+ +\d+  hosts$", output)
    lines = (tmp_path / "build/ci/costs").read_text().splitlines()
    assert sorted(line.split()[2] for line in lines) == [
        f"tests/hosts/test_it.py::test_it[hosts:{kind}]"
        for kind in ("hypothesis", "long", "long_distribution")
    ]


def test_an_unknown_job_is_refused(tmp_path):
    create_suites(tmp_path)
    status, output = run(tmp_path / ".ci/run", "check", "labs")
    assert status != 0
    assert output.startswith("error: there is no job 'labs'; choose from: check fresh ")
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize(
    ("broken", "job", "other"),
    [
        ("tools", "installation", "distribution"),
        ("check", "check", "distribution"),
        ("demo", "fresh", "check"),
        ("unit:short", "fresh", "check"),
        ("integration:short", "newest-python", "check"),
        ("lab:long_distribution", "distribution", "check"),
        ("lab:long", "lab", "simulations"),
        ("sim:long", "simulations", "lab"),
    ],
)
def test_a_failure_in_any_job_fails_the_run(tmp_path, broken, job, other):
    create_suites(tmp_path)
    status, output = run(tmp_path / ".ci/run", *{job, other} - {"installation"}, broken=broken)
    assert re.findall(r"FAILED  (.*)", output) == [job], output
    assert status != 0
    assert not output.endswith(": passed\n")


@pytest.mark.release
def test_jobs_that_run_side_by_side_share_the_two_reruns(tmp_path):
    marked = "\npytestmark = [pytest.mark.long, pytest.mark.distribution]"
    flaky = {
        "lab/test_short.py": FLAKY.format(names=["a", "b"]),
        "lab/test_distribution.py": FLAKY.format(names=["c"]) + marked,
    }
    create(tmp_path, flaky)
    status, output = run(tmp_path / ".ci/run", "fresh", "distribution")
    assert status != 0
    assert "more than 2 tests needed a second run" in output
