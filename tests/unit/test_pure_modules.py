"""The import contract covers what the modules claim."""

import ast
import re
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]
CLAIM = re.compile(r"\bPure\.|\b([Nn]o|without)\s+I/O")


def test_every_module_that_calls_itself_pure_is_in_the_import_contract():
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]
    contracts = (
        each for each in settings["contracts"] if "asyncio" in each.get("forbidden_modules", ())
    )
    covered = tuple(f"{name}." for each in contracts for name in each["source_modules"])
    claiming = [
        ".".join(path.relative_to(ROOT).with_suffix("").parts)
        for package in settings["root_packages"]
        for path in (ROOT / package).rglob("*.py")
        if path.name != "__init__.py" and CLAIM.search(text := path.read_text())
        if CLAIM.search(ast.get_docstring(ast.parse(text)) or "")
    ]
    assert claiming
    assert [name for name in claiming if not f"{name}.".startswith(covered)] == []
