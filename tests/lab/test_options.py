"""An option either takes effect or is reported; see :mod:`support.options`."""

from __future__ import annotations

import subprocess
from contextlib import ExitStack

import pytest
from support.docker.mixed import require_engine
from support.lab.labs import clean_lab
from support.options.commands import COMMANDS, options_of, tree
from support.options.requests import REQUESTS
from support.options.site import Site
from support.options.trials import Trials, Verdict

from swarmctl.lab.engine import IMAGE, destroy_engines, start_engines

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.timeout(900)]

ALL = COMMANDS | REQUESTS


@pytest.fixture(scope="module")
def lab():
    with clean_lab("opts") as lab:
        lab.build(["m1", "w1", "w2"])
        lab.form(["m1", "w1"])
        yield lab


@pytest.fixture(scope="module")
def site(lab, tmp_path_factory):
    with subprocess.Popen(["unshare", "--net", "cat"], stdin=subprocess.PIPE) as guest:
        yield Site(lab, tmp_path_factory.mktemp("options"), guest.pid)


def try_options(lab, site, name, *, is_thorough):
    """Require that no mode ignores an option. Return the last result of each without any effect."""
    command = ALL[name]
    options = command.options if name in REQUESTS else options_of(name, dict(tree())[name])
    ignored, effective, results = {}, set(), {}
    with ExitStack() as stack:
        if command.needs_engine:
            require_engine()
            engine = start_engines(lab, ["w2"])["w2"]
            stack.callback(destroy_engines, [engine])
            engine.docker("tag", IMAGE, "busybox")
        for line in reversed(command.teardown):
            stack.callback(site.must, line)
        for line in command.setup:
            site.must(line)
        for key, mode in command.modes.items():
            if mode.is_release and not is_thorough:
                continue
            trials = Trials(site, mode)
            for option, verdict in trials.judge(options, is_thorough=is_thorough).items():
                results[option] = trials.results[option]
                if verdict is Verdict.EFFECT:
                    effective.add(option)
                elif verdict is Verdict.IGNORED and option not in mode.moot.split():
                    ignored[f"{key}: {option}"] = trials.results[option]
    assert not ignored, "\n".join(f"{key} is ignored: {result}" for key, result in ignored.items())
    return {option: results.get(option) for option in options.keys() - effective}


@pytest.mark.parametrize(
    "name", [name for name in ALL if not all(mode.is_release for mode in ALL[name].modes.values())]
)
def test_no_option_is_ignored_in_the_common_modes(lab, site, name):
    try_options(lab, site, name, is_thorough=False)


@pytest.mark.release
@pytest.mark.parametrize("name", ALL)
def test_no_option_is_ignored_in_any_mode(lab, site, name):
    without_effect = try_options(lab, site, name, is_thorough=True)
    assert without_effect.keys() == set(ALL[name].useless.split()), str(without_effect)
