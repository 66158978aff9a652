"""The release check records what ran, and has a stage for each claim of the platforms page."""

import fcntl
import re
import subprocess

import pytest
from support.lab.releases import PROJECT

from deploy.testing.release_check import BENCHMARKS, FOLDERS, STAGES, main

TESTS = PROJECT / "tests"
COMMIT = "git -c user.name=a -c user.email=a@example.com commit -q --allow-empty -m a"


@pytest.fixture
def check(tmp_path, monkeypatch, capsys):
    subprocess.run(["sh", "-ec", f"git init -q repo; cd repo; {COMMIT}"], cwd=tmp_path, check=True)
    monkeypatch.chdir(tmp_path / "repo")

    def run(*arguments, **stages):
        status = main(["--record", str(tmp_path / "record"), *arguments], stages)
        rows = re.findall(r"(?m)^\w+ +(passed|FAILED|not run) *(\w*)", capsys.readouterr().out)
        return status, [outcome for outcome, _ in rows], [commit for _, commit in rows]

    return run


def test_a_check_continues_and_repeats_one_stage(check, monkeypatch):
    monkeypatch.setenv("ARGS", "-k nothing")
    monkeypatch.setenv("SWARM_BENCH_TASKS", "1")
    strict = '[ "$CI" ] && [ -z "$ARGS$SWARM_BENCH_TASKS" ]'
    assert check("a", "b", a=strict, b="false", c="true")[:2] == (
        1,
        ["passed", "FAILED", "not run"],
    )
    assert check(a="false", b="true", c="true")[:2] == (1, ["passed", "FAILED", "passed"])
    subprocess.run(COMMIT.split(), check=True)
    status, _, (first, second, third) = check("b", a="false", b="true", c="false")
    assert (status, first == third != second) == (0, True)


@pytest.mark.parametrize("change", ["touch file", COMMIT])
def test_a_result_counts_only_for_an_unchanged_checkout(check, change):
    assert check(a="true")[0] == 0
    with pytest.raises(SystemExit, match="change"):
        check("a", a=change)
    assert check("--summary", a="true")[:2] == (1, ["not run"])


def test_a_running_stage_blocks_only_itself(check, tmp_path):
    assert check("a", a="true", b="true")[1] == ["passed", "not run"]
    with (tmp_path / "record/a.lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(SystemExit, match="another release check runs the stage a"):
            check("a", a="false", b="true")
        assert check("b", a="false", b="true")[:2] == (0, ["passed", "passed"])


def test_the_benchmarks_are_those_of_the_manual_and_each_has_a_stage():
    sources = TESTS.glob("bench/*.py")
    assert {path.stem for path in sources if "\ndef run()" in path.read_text()} == set(BENCHMARKS)
    page = (PROJECT / "docs/reference/measurements.md").read_text()
    assert [name for name in BENCHMARKS if f"`{name}`" not in page] == []
    assert set(re.findall(r"(?m)^`(\w+)`:", page)) <= set(BENCHMARKS)


def test_every_folder_with_release_tests_has_a_stage():
    marked = [path for path in TESTS.glob("*/**/test_*.py") if "mark.release" in path.read_text()]
    assert {path.relative_to(TESTS).parts[0] for path in marked} <= set().union(*FOLDERS.values())


def runs(stage, name):
    """Return whether a stage runs tests of a file. Without a file, its command is the test."""
    if not name:
        return stage in STAGES and stage not in FOLDERS
    source = (TESTS / name).read_text()
    if stage == "ci":
        return not re.search(r"(?m)^pytestmark = (\[[^]]*)?pytest.mark.release", source)
    return name.split("/")[0] in FOLDERS[stage] and "mark.release" in source


def test_each_claim_of_the_platforms_page_has_a_stage():
    page = (PROJECT / "docs/reference/platforms.md").read_text().partition("## Hardened hosts")[0]
    rows = re.findall(r"(?m)^\| (.*)\|\n(?!\|-)", page)
    assert len(rows) > 25
    for row in rows:
        _, *cells = row.split("|")
        claims = ["CI" in cells[0], "release check" in cells[0]]
        if len(cells) == 2:  # the table of versions
            claims = [bool(cell.strip()) for cell in cells]
        words = " ".join(re.findall(r"<!-- stages: (.*?) -->", row)).split()
        proofs = [word.partition(":")[::2] for word in words]
        stages = {stage for stage, _ in proofs}
        assert claims == ["ci" in stages, bool(stages - {"ci"})], row
        assert proofs or not re.search(r"(?<!not )tested", row), row
        assert all(runs(*proof) for proof in proofs), row
