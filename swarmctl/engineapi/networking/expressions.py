"""Matches clients' regular expressions without delaying other clients.

RE2 has the same syntax as Docker and runs in linear time, so the cost of a search is predictable.
Cheap searches run inline, and the others in a child process with a CPU time limit.
"""

from __future__ import annotations

import asyncio
import json
import resource
import subprocess
import sys
from collections.abc import Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

import re2

from swarm.errors import InvalidArgumentError, UnavailableError

MAX_CPU_SECONDS: Final = 1
MAX_MEMORY: Final = 512 << 20
"""Memory limit in bytes for the child process that runs expensive searches."""
MAX_WAIT_SECONDS: Final = 30.0
"""Timeout for an expensive search, including the time spent queued behind other searches."""

_INLINE_LENGTH: Final = 2048  # characters of all expressions
_INLINE_MEMORY: Final = 64 << 10  # for one compiled expression
_CHILD_MEMORY: Final = 128 << 20  # Docker takes a larger expression for an invalid one too
_INLINE_STEPS: Final = 2_000_000  # RE2's instructions times the characters searched
_COMPILE_STEPS: Final = 64  # the cost of compiling one instruction

_children: Final = ThreadPoolExecutor(max_workers=1)


async def search(patterns: Sequence[str], texts: Collection[str]) -> set[str]:
    """Return the strings that match any pattern. As in Docker, invalid patterns match nothing.

    Raises:
        InvalidArgumentError: the search exceeds a limit.
        UnavailableError: too many expensive searches are waiting.
    """
    expressions = _compile_if_cheap(patterns, texts)
    if expressions is not None:
        return _matching(expressions, texts)
    try:
        async with asyncio.timeout(MAX_WAIT_SECONDS):
            return await asyncio.wrap_future(_children.submit(_search_in_child, patterns, texts))
    except TimeoutError:
        raise UnavailableError(
            "too many complex filters are waiting: try again, or simplify the regular expression"
        ) from None


def _compile_if_cheap(patterns: Sequence[str], texts: Collection[str]) -> list[Any] | None:
    if sum(map(len, patterns)) > _INLINE_LENGTH:
        return None
    steps_per_instruction = _COMPILE_STEPS + sum(map(len, texts))
    instructions_left = _INLINE_STEPS // steps_per_instruction
    expressions = []
    for pattern in patterns:
        expression = _compile(pattern, _INLINE_MEMORY)
        if expression is None:
            return None
        instructions_left -= expression.programsize
        if instructions_left < 0:
            return None
        expressions.append(expression)
    return expressions


def _compile(pattern: str, memory: int) -> Any:
    """Compile a pattern with RE2, or return None if it is invalid or needs more memory."""
    options = re2.Options()
    options.max_mem = memory
    options.never_capture = True
    options.log_errors = False
    try:
        return re2.compile(pattern, options)
    except re2.error:
        return None


def _matching(expressions: Sequence[Any], texts: Collection[str]) -> set[str]:
    return {text for text in texts if any(expression.search(text) for expression in expressions)}


def _search_in_child(patterns: Sequence[str], texts: Collection[str]) -> set[str]:
    request = json.dumps([patterns, list(texts)]).encode()
    command = [sys.executable, "-P", "-m", __name__]
    child = subprocess.run(command, input=request, capture_output=True, check=False)
    if child.returncode:
        raise InvalidArgumentError(
            "the filter is too complex: use fewer or simpler regular expressions"
        )
    return set(json.loads(child.stdout))


def _child() -> None:
    seconds = MAX_CPU_SECONDS + round(resource.getrusage(resource.RUSAGE_SELF).ru_utime)
    resource.setrlimit(resource.RLIMIT_CPU, (seconds, seconds))
    resource.setrlimit(resource.RLIMIT_DATA, (MAX_MEMORY, MAX_MEMORY))
    patterns, texts = json.load(sys.stdin)
    compiled = (_compile(pattern, _CHILD_MEMORY) for pattern in patterns)
    expressions = [expression for expression in compiled if expression is not None]
    json.dump(list(_matching(expressions, texts)), sys.stdout)


if __name__ == "__main__":
    _child()
