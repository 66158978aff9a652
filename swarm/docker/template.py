"""Go templates for ``--format``, as far as people use them with docker.

Supported are fields, variables, ``range``, ``if``, ``with``, comments, trimming with ``{{-`` and ``-}}``, pipelines,
parentheses, Go's functions ``and or not eq ne lt le gt ge len index slice print printf println``, and docker's functions
``json join split lower upper title pad truncate``.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from swarm.errors import InvalidArgumentError

MAX_PADDING: Final = 1024

MAX_COST: Final = 1024 * 1024
"""Limits the time and memory for untrusted templates. Copying one character costs 1."""
STEP_COST: Final = 16
"""The cost of evaluating one character of an action, or of visiting one item of a list."""

_ACTION = re.compile(r"\{\{(-?)(.*?)(-?)\}\}", re.DOTALL)
_ASSIGNMENT = re.compile(r"\s*(\$\w+)(?:\s*,\s*(\$\w+))?\s*:?=(.*)", re.DOTALL)
# If the closing quote were required, the search for it would start again at every escaped quote.
_TOKEN = re.compile(r'"(?:[^"\\]|\\.)*"?|`[^`]*`|:=|[(),|]|[^\s(),|"`]+|.', re.DOTALL)
_LITERAL = re.compile(r'".*"|-?(?:0|[1-9]\d{0,17})|true|false', re.DOTALL)
_VERB = re.compile(r"%([-+ 0]*)(\d{0,4})(?:\.(\d{1,3}))?(.)", re.DOTALL)
_NOTHING: Final = object()


class TemplateError(InvalidArgumentError):
    """The template is malformed, or refers to a field that does not exist."""


@dataclass(slots=True)
class Budget:
    """What rendering may still cost. Several templates can share it."""

    left: float = MAX_COST

    def spend(self, cost: int) -> None:
        self.left -= cost
        if self.left < 0:
            raise TemplateError(
                "the templates need too much time or memory: use fewer loops and shorter texts"
            )


def render(template: str, value: object, budget: Budget | None = None) -> str:
    """Render a template for a value of dicts, lists and scalars. An untrusted template needs a budget.

    Raises:
        TemplateError: it cannot be rendered.
    """
    budget = budget or Budget(math.inf)
    texts = []
    try:
        for text in _render(_parse(template), _Scope(value, value, budget)):
            budget.spend(STEP_COST + len(text))
            texts.append(text)
    except RecursionError:
        raise TemplateError("the template is nested too deeply") from None
    return "".join(texts)


def fields(template: str) -> list[str]:
    """Return the names of the top-level fields that a template uses, in order."""
    return [
        token[1:].split(".", maxsplit=1)[0]
        for action in _ACTION.finditer(template)
        for token in _TOKEN.findall(action[2])
        if token.startswith(".") and len(token) > 1
    ]


# Blocks


@dataclass(slots=True)
class _Block:
    """An action; ``range``, ``if`` and ``with`` have a body and perhaps an ``else`` branch."""

    action: str = ""
    is_else_if: bool = False
    """It has no ``end`` of its own."""
    body: list[str | _Block] = field(default_factory=list)
    otherwise: list[str | _Block] | None = None

    def append(self, part: str | _Block) -> None:
        (self.body if self.otherwise is None else self.otherwise).append(part)


@dataclass(frozen=True, slots=True)
class _Scope:
    dot: Any
    root: Any
    budget: Budget
    variables: dict[str, Any] = field(default_factory=dict)

    def inner(self, dot: Any) -> _Scope:
        self.budget.spend(STEP_COST + len(self.variables))
        return _Scope(dot, self.root, self.budget, dict(self.variables))


def _parse(template: str) -> list[str | _Block]:
    stack = [_Block()]
    position, trim = 0, False
    # After the last "}}", the search would start again at every "{{".
    for match in _ACTION.finditer(template, 0, template.rfind("}}") + 2):
        text = template[position : match.start()]
        text = text.lstrip() if trim else text
        stack[-1].append(text.rstrip() if match[1] else text)
        position, trim = match.end(), bool(match[3])
        _parse_action(stack, match[2].strip())
    if len(stack) > 1:
        raise TemplateError(f"{{{{{stack[-1].action}}}}} has no {{{{end}}}}")
    rest = template[position:]
    if "{{" in rest:
        raise TemplateError("the template has a {{ without }}")
    stack[0].append(rest.lstrip() if trim else rest)
    return stack[0].body


def _parse_action(stack: list[_Block], action: str) -> None:
    words = action.split(maxsplit=2)
    if action == "end":
        if len(stack) == 1:
            raise TemplateError("unexpected {{end}}")
        while stack.pop().is_else_if:
            pass
    elif words[:1] == ["else"]:
        if len(stack) == 1 or stack[-1].otherwise is not None:
            raise TemplateError("unexpected {{else}}")
        if words[1:2] not in ([], ["if"]):
            raise TemplateError(f"{{{{{action}}}}} is not supported")
        stack[-1].otherwise = []
        if len(words) > 1:
            block = _Block(action.removeprefix("else").strip(), is_else_if=True)
            stack[-1].append(block)
            stack.append(block)
    elif not action.startswith("/*"):
        block = _Block(action)
        stack[-1].append(block)
        if words[:1] in (["range"], ["if"], ["with"]):
            stack.append(block)


def _render(parts: Sequence[str | _Block], scope: _Scope) -> Iterator[str]:
    for part in parts:
        if isinstance(part, str):
            yield part
            continue
        scope.budget.spend(STEP_COST * len(part.action))
        keyword, _, expression = part.action.partition(" ")
        if keyword not in {"range", "if", "with"}:
            keyword, expression = "", part.action
        match = _ASSIGNMENT.fullmatch(expression)
        names = [name for name in match.group(1, 2) if name] if match else []
        value = _Expression(match[3] if match else expression).evaluate(scope)
        if keyword == "range":
            yield from _render_range(part, names, value, scope)
        elif keyword:
            inner = scope.inner(value if keyword == "with" and value else scope.dot)
            inner.variables.update((name, value) for name in names)
            yield from _render(part.body if value else part.otherwise or (), inner)
        elif not names:
            yield _to_text(value)
        elif len(names) > 1:
            raise TemplateError(f"{{{{{part.action}}}}} assigns one value to two variables")
        else:
            scope.variables[names[0]] = value


def _render_range(block: _Block, names: list[str], value: Any, scope: _Scope) -> Iterator[str]:
    items: list[tuple[Any, Any]]
    if isinstance(value, Mapping):
        items = sorted(value.items(), key=lambda item: str(item[0]))
    elif isinstance(value, list | tuple | None):
        items = list(enumerate(value or ()))
    else:
        raise TemplateError(f"range can't iterate over {_to_text(value):.40}")
    for key, item in items:
        inner = scope.inner(item)
        if names:
            inner.variables[names[-1]] = item
        if len(names) > 1:
            inner.variables[names[0]] = key
        yield from _render(block.body, inner)
    if not items:
        yield from _render(block.otherwise or (), scope.inner(scope.dot))


# Expressions


@dataclass(frozen=True, slots=True)
class _Name:
    """The name of a function."""

    text: str


class _Expression:
    """Parses and evaluates an expression from left to right."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._tokens = [match for match in _TOKEN.finditer(text) if not match[0].isspace()]
        self._position = 0

    def evaluate(self, scope: _Scope) -> Any:
        value = self._pipeline(scope)
        if self._peek():
            raise TemplateError(f"unexpected {self._peek()!r} in {self._text!r}")
        return value

    def _peek(self) -> str:
        return self._tokens[self._position][0] if self._position < len(self._tokens) else ""

    def _follows_directly(self) -> bool:
        """Return whether there is no space before the next token."""
        start = self._tokens[self._position].start()
        return start > 0 and not self._text[start - 1].isspace()

    def _pipeline(self, scope: _Scope) -> Any:
        value = self._command(scope, _NOTHING)
        while self._peek() == "|":
            self._position += 1
            value = self._command(scope, value)
        return value

    def _command(self, scope: _Scope, piped: Any) -> Any:
        operands: list[Any] = []
        while self._peek() not in {"", "|", ")", ",", ":="}:
            operands.append(self._operand(scope))
        if not operands:
            raise TemplateError(f"missing value in {{{{{self._text}}}}}")
        first, *arguments = operands
        for each in arguments:
            if isinstance(each, _Name):
                raise TemplateError(f"{each.text!r} is not a field, a text or a function")
        if piped is not _NOTHING:
            arguments.append(piped)
        if isinstance(first, _Name):
            scope.budget.spend(_call_cost(first.text, arguments))
            return self._call(first.text, arguments)
        if arguments:
            raise TemplateError(f"{_to_text(first)!r:.40} is not a function")
        return first

    def _call(self, name: str, arguments: list[Any]) -> Any:
        function = _FUNCTIONS.get(name)
        if function is None:
            if arguments:
                raise TemplateError(f"unknown function {name!r} in the template")
            raise TemplateError(f"{name!r} is not a field, a text or a function")
        try:
            return function(*arguments)
        except (TypeError, KeyError, IndexError, ValueError) as error:
            raise TemplateError(f"cannot evaluate {{{{{self._text.strip()}}}}}: {error}") from error

    def _operand(self, scope: _Scope) -> Any:
        word = self._peek()
        self._position += 1
        if word == "(":
            value = self._pipeline(scope)
            if self._peek() != ")":
                raise TemplateError(f"a ( without ) in {self._text!r}")
            self._position += 1
            while self._peek().startswith(".") and self._follows_directly():
                value = _member(value, self._peek())
                self._position += 1
            return value
        if word[0] == "`":
            return word[1:-1]
        if _LITERAL.fullmatch(word):
            try:
                value = json.loads(word, strict=False)
                str(value).encode()  # fails for an unpaired surrogate
            except ValueError:
                raise TemplateError(f"{word} is not a valid text") from None
            return value
        if word == "nil":
            return None
        if word.startswith("$"):
            name, _, path = word.partition(".")
            if name != "$" and name not in scope.variables:
                raise TemplateError(f"undefined variable {name!r} in the template")
            return _member(scope.root if name == "$" else scope.variables[name], path)
        return _member(scope.dot, word) if word.startswith(".") else _Name(word)


def _member(value: Any, path: str) -> Any:
    for name in filter(None, path.split(".")):
        if not isinstance(value, Mapping) or name not in value:
            known = ", ".join(sorted(map(str, value))) if isinstance(value, Mapping) else "none"
            raise TemplateError(f"no field {name!r} (fields: {known})")
        value = value[name]
    return value


def _to_text(value: object) -> str:
    """Convert a value to text as Go does."""
    if value is None:
        return "<no value>"
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, Mapping):
        return "map[" + " ".join(f"{key}:{_to_text(item)}" for key, item in value.items()) + "]"
    if isinstance(value, list | tuple):
        return "[" + " ".join(map(_to_text, value)) + "]"
    return str(value)


# Functions


def _call_cost(name: str, arguments: list[Any]) -> int:
    match name, arguments:
        case "join", [str() | list() | Mapping() as items, separator]:
            return _size(items) + len(items) * _size(separator)
        case "printf" | "pad", _:
            return _size(arguments) + len(arguments) * MAX_PADDING
    return _size(arguments)


def _size(value: object) -> int:
    """Return the cost of reading a value."""
    if isinstance(value, Mapping):
        value = [*value, *value.values()]
    if isinstance(value, list | tuple):
        return STEP_COST + sum(map(_size, value))
    return STEP_COST + len(str(value))


def _index(value: Any, *keys: Any) -> Any:
    for key in keys:
        if isinstance(value, Mapping):
            # For a missing key, Go returns the zero value of the map's type.
            is_text = all(isinstance(item, str) for item in value.values())
            value = value.get(key, "" if is_text else None)
        else:
            value = value[key]
    return value


def _equal(first: Any, *others: Any) -> bool:
    if not others:
        raise TypeError("missing argument for comparison")
    return first in others


def _first(values: tuple[Any, ...], *, wanted: bool) -> Any:
    if not values:
        raise TypeError("missing arguments")
    return next((value for value in values if bool(value) is wanted), values[-1])


def _pad(text: Any, before: int, after: int) -> str:
    if not text:
        return str(text)
    return f"{' ' * min(before, MAX_PADDING)}{text}{' ' * min(after, MAX_PADDING)}"


def _printf(form: str, *values: Any) -> str:
    remaining = list(values)

    def verb(match: re.Match[str]) -> str:
        flags, width, precision, kind = match.groups()
        if kind == "%":
            return "%"
        if kind not in "vsdqtxXfg":
            raise ValueError(f"%{kind} is not supported")
        if not remaining:
            return f"%!{kind}(MISSING)"
        value = remaining.pop(0)
        if kind == "q":
            text = json.dumps(_to_text(value))
        elif kind in "xXfg":
            text = format(value, (f".{precision}" if precision and kind in "fg" else "") + kind)
        else:
            text = _to_text(value)[: int(precision) if precision and kind == "s" else None]
        padding = min(int(width or 0), MAX_PADDING)
        if "-" in flags:
            return text.ljust(padding)
        return text.rjust(padding, "0" if "0" in flags and kind in "dxXfg" else " ")

    return _VERB.sub(verb, form)


_FUNCTIONS: Final[dict[str, Callable[..., Any]]] = {
    "json": lambda value: json.dumps(value, separators=(",", ":")),
    "len": len,
    "index": _index,
    "slice": lambda value, start=0, end=None: value[start:end],
    "upper": lambda value: str(value).upper(),
    "lower": lambda value: str(value).lower(),
    "title": lambda value: str(value).title(),
    "join": lambda value, separator: str(separator).join(map(_to_text, value)),
    "split": lambda text, separator: str(text).split(separator),
    "pad": _pad,
    "truncate": lambda text, length: str(text)[:length],
    "println": lambda *values: " ".join(map(_to_text, values)) + "\n",
    "print": lambda *values: "".join(map(_to_text, values)),
    "printf": _printf,
    "eq": _equal,
    "ne": lambda first, second: first != second,
    "lt": lambda first, second: first < second,
    "le": lambda first, second: first <= second,
    "gt": lambda first, second: first > second,
    "ge": lambda first, second: first >= second,
    "and": lambda *values: _first(values, wanted=False),
    "or": lambda *values: _first(values, wanted=True),
    "not": lambda value: not value,
}
