"""Formats suggested rules as YAML that ``docker stack deploy`` can merge into a stack file."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterable, Iterator
from typing import Final

from swarmctl.flows.suggest import ServiceLabels, Suggestion
from swarmctl.text import printable

MAX_COMMENTS: Final = 20
"""Maximum number of items listed in one YAML comment."""

_YAML_WORDS: Final = frozenset({"y", "n", "yes", "no", "on", "off", "true", "false", "null"})


def lines(suggestion: Suggestion, version: str = "") -> Iterator[str]:
    """Yield the lines of one YAML document per stack.

    Rules for servers outside any stack follow as commented-out commands.
    """
    yield f"# These labels allow the connections that were observed on {suggestion.network}."
    yield from _comments("INCOMPLETE:", suggestion.gaps)
    if suggestion.keeps_rules:
        yield "# All present rules are kept, because that traffic may need them."
    yield from _comments("These need rules that allow more than was observed:", suggestion.widened)
    yield from _comments(
        "Left out, because they began before --since; they may still be open:", suggestion.earlier
    )
    yield from _comments(
        "Left out, because they were refused (see --include-refused):", suggestion.refused
    )
    stacks = sorted({service.stack for service in suggestion.services} - {""})
    for stack in stacks:
        if len(stacks) > 1:
            yield "---"
        yield f"# Stack {printable(stack)}"
        if version:
            yield f"version: {json.dumps(version)}"
        yield "services:"
        for service in suggestion.services:
            if service.stack == stack:
                yield from _service(service)
    commands = []
    for service in suggestion.services:
        if service.stack:
            continue
        for label, text in service.labels.items():
            setting = f"{label}={text}"
            commands.append(["swarm", "service", "update", "--label-add", setting, service.service])
    for target, text in suggestion.targets.items():
        setting = f"{target}={text}"
        commands.append(["swarm", "network", "update", "--allow", setting, suggestion.network])
    if commands:
        yield "# For servers that are not part of a stack, run:"
        yield from (f"#   {shlex.join(words)}" for words in commands)


def _service(service: ServiceLabels) -> Iterator[str]:
    name = service.service.removeprefix(f"{service.stack}_")
    is_plain = name[0].isalpha() and name.lower() not in _YAML_WORDS
    yaml_key = name if is_plain else json.dumps(name)
    yield f"  {yaml_key}:"
    yield "    deploy:"
    yield "      labels:"
    for label, text in service.labels.items():
        if label in service.replaces:
            yield f"        # was: {_one_line(service.replaces[label])}"
        escaped = text.replace("$", "$$")  # Docker would substitute a variable
        yield f"        {label}: {json.dumps(escaped, ensure_ascii=False)}"


def _one_line(rules: str) -> str:
    parts = [part.strip() for part in re.split(r"[;\n]", rules)]
    return printable("; ".join(filter(None, parts)))


def _comments(title: str, items: Iterable[str]) -> Iterator[str]:
    if listed := list(items):
        yield f"# {title}"
        yield from (f"#   {printable(item)}" for item in listed[:MAX_COMMENTS])
        if len(listed) > MAX_COMMENTS:
            yield f"#   and {len(listed) - MAX_COMMENTS} more"
