"""Only one module looks into the message or error of a task or update."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
KEY = r"""["'](Message|Err)["']"""
TEXT = rf"(\.message|\.err|\.wait\.text|\[{KEY}\]|get\({KEY}[^)]*\))"
PARSING = re.compile(
    rf"""{TEXT}\.(startswith|endswith|r?partition|r?split|r?find|removeprefix|removesuffix)\("""
    rf"""|["'A-Z] (not )?in [\w.]*{TEXT}(?![\w.])"""
    rf"""|{TEXT} [!=]= ["']"""
    r"|\.err [!=]= [A-Z]"
)


def test_no_decision_parses_a_status_message():
    found = []
    for package in ("agent", "manager", "swarm", "swarmctl"):
        for path in (ROOT / package).rglob("*.py"):
            if PARSING.search(path.read_text()):
                found.append(str(path.relative_to(ROOT)))
    assert found == ["swarm/status_messages.py"]
