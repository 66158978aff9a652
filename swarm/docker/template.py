"""Go's ``text/template`` language, for ``--format`` and for the templates in services, secrets and configs.

It supports fields, variables, ``range`` (with ``break`` and ``continue``), ``if``, ``with``, ``define``, ``template``, ``block``,
comments, trimming with ``{{-`` and ``-}}``, pipelines and parentheses. The functions are Go's ``and or not eq ne lt le gt ge len
index slice print printf println html js urlquery`` and Docker's ``json join split lower upper title pad truncate``.
"""

from __future__ import annotations

import json
import math
import operator
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from typing import Any, Final

from swarm.errors import InvalidArgumentError

MAX_PADDING: Final = 1024

MAX_COST: Final = 1024 * 1024
"""Limits the time and memory for untrusted templates. Copying one character costs 1."""
STEP_COST: Final = 16
"""The cost of evaluating one character of an action, or of visiting one item of a list."""

_ACTION = re.compile(
    r"""\{\{(-?\s*/\*.*?\*/\s*-?|(?:"(?:[^"\\]|\\.)*"|`[^`]*`|[^}"`]|\}(?!\}))*)\}\}""", re.DOTALL
)
_KEYWORD = re.compile(
    r"(range|if|with|else|end|define|template|block|break|continue)\b\s*(.*)", re.DOTALL
)
_ASSIGNMENT = re.compile(r"\s*(\$\w+)(?:\s*,\s*(\$\w+))?\s*(:?=)(.*)", re.DOTALL)
_TEMPLATE_NAME = re.compile(r'"([^"]*)"\s*(.*)', re.DOTALL)
_TOKEN = re.compile(r'"(?:[^"\\]|\\.)*"|`[^`]*`|:=|[(),|]|[^\s(),|"`]+|.', re.DOTALL)
_LITERAL = re.compile(r"-?(?:0|[1-9]\d{0,17})(?:\.\d{1,17})?|true|false")
_ESCAPE = re.compile(
    rb"\\(x[0-9a-fA-F]{2}|u[0-9a-fA-F]{4}|U[0-9a-fA-F]{8}|[0-3][0-7]{2}|.)", re.DOTALL
)
_ESCAPES: Final = dict(zip(b'abfnrtv\\"/', b'\a\b\f\n\r\t\v\\"/', strict=True))
_SPACE: Final = " \t\r\n"
_VERB = re.compile(r"%([-+ 0]*)(\d{0,4})(?:\.(\d{1,3}))?(.)", re.DOTALL)
_NOTHING: Final = object()


class TemplateError(InvalidArgumentError):
    """The template is malformed, or refers to a field that does not exist."""


@dataclass(slots=True)
class Budget:
    """The remaining resource budget for rendering. Several templates can share it."""

    left: float = MAX_COST

    def spend(self, cost: int) -> None:
        self.left -= cost
        if self.left < 0:
            raise TemplateError(
                "the templates need too much time or memory: use fewer loops and shorter strings"
            )


def render(
    template: str,
    value: object,
    budget: Budget | None = None,
    functions: Mapping[str, Callable[..., Any]] | None = None,
) -> str:
    """Render a template.

    Args:
        template: the source.
        value: the template's data, made of dicts, lists and scalars.
        budget: required for an untrusted template.
        functions: added to the built-in functions, or used in their place.

    Raises:
        TemplateError: the template cannot be rendered.
    """
    budget = budget or Budget(math.inf)
    texts = []
    try:
        definitions: dict[str, _Block] = {}
        body = _parse(template, definitions)
        run = _Run(budget, {**_FUNCTIONS, **(functions or {})}, definitions)
        for text in _render(body, _Scope(value, value, run)):
            budget.spend(STEP_COST + len(text))
            texts.append(text)
    except RecursionError:
        raise TemplateError("the template is nested too deeply") from None
    return "".join(texts)


def fields(template: str) -> list[str]:
    """Return the names of the top-level fields that a template uses, in order."""
    return [
        token[1:].split(".", maxsplit=1)[0]
        for _, action in _split(template)
        for token in _TOKEN.findall(action or "")
        if token.startswith(".") and len(token) > 1
    ]


# Blocks


@dataclass(slots=True)
class _Block:
    """An action. ``range``, ``if`` and ``with`` have a body and an optional ``else`` branch."""

    keyword: str = ""
    expression: str = ""
    is_else_if: bool = False
    """Whether it shares the ``end`` of the enclosing block."""
    body: list[str | _Block] = field(default_factory=list)
    otherwise: list[str | _Block] | None = None

    def append(self, part: str | _Block) -> None:
        (self.body if self.otherwise is None else self.otherwise).append(part)

    def __str__(self) -> str:
        return "{{" + f"{self.keyword} {self.expression:.200}".strip() + "}}"


@dataclass(frozen=True, slots=True)
class _Run:
    """The state that all scopes of one rendering share."""

    budget: Budget
    functions: Mapping[str, Callable[..., Any]]
    definitions: Mapping[str, _Block]


@dataclass(frozen=True, slots=True)
class _Scope:
    dot: Any
    root: Any
    run: _Run
    variables: dict[str, list[Any]] = field(default_factory=dict)
    """Each value is boxed in a list, so that an assignment reaches the scope that declared the variable."""

    def inner(self, dot: Any) -> _Scope:
        self.run.budget.spend(STEP_COST + len(self.variables))
        return _Scope(dot, self.root, self.run, dict(self.variables))

    def variable(self, name: str) -> list[Any]:
        if name not in self.variables:
            raise TemplateError(f"undefined variable {name!r} in the template")
        return self.variables[name]


class _Jump(Exception):  # noqa: N818
    """``break`` or ``continue``, on its way to the enclosing ``range``."""


def _split(template: str) -> Iterator[tuple[str, str | None]]:
    """Yield each piece of literal text with the action that follows it; None after the last one."""
    position, trim = 0, False
    while True:
        start = template.find("{{", position)
        text = template[position : None if start < 0 else start]
        text = text.lstrip(_SPACE) if trim else text
        if start < 0:
            yield text, None
            return
        match = _ACTION.match(template, start)
        if match is None:
            raise TemplateError("the template has a {{ without }}, or an unterminated string")
        action, position = match[1], match.end()
        if action.startswith("-") and not action[1:2].isdecimal():
            text, action = text.rstrip(_SPACE), action[1:]
        trim = action.endswith("-")
        yield text, action.removesuffix("-").strip()


def _parse(template: str, definitions: dict[str, _Block]) -> list[str | _Block]:
    stack = [_Block()]
    loops = 0
    for text, action in _split(template):
        stack[-1].append(text)
        if action is None or action.startswith("/*"):
            continue
        block = _block(action)
        if block.keyword in {"else", "end"}:
            loops -= _close(stack, block)
        elif block.keyword in {"break", "continue"} and not loops:
            raise TemplateError(f"{block} is outside of a {{{{range}}}}")
        else:
            stack[-1].append(block)
            if block.keyword in {"range", "if", "with", "define", "block"}:
                stack.append(block)
            if block.keyword in {"define", "block"}:
                definitions[_template_call(block)[0]] = block
            loops += block.keyword == "range"
    if len(stack) > 1:
        raise TemplateError(f"{stack[-1]} has no {{{{end}}}}")
    return stack[0].body


def _block(action: str) -> _Block:
    match = _KEYWORD.fullmatch(action)
    return _Block(match[1], match[2]) if match else _Block("", action)


def _close(stack: list[_Block], action: _Block) -> bool:
    """Handle ``else`` or ``end``. Return whether it ends the body of a loop."""
    current = stack[-1]
    ends_loop = current.keyword == "range" and current.otherwise is None
    if action.keyword == "end":
        if len(stack) == 1 or action.expression:
            raise TemplateError(f"unexpected {action}")
        while stack.pop().is_else_if:
            pass
        return ends_loop
    if current.keyword not in {"range", "if", "with"} or current.otherwise is not None:
        raise TemplateError("unexpected {{else}}")
    current.otherwise = []
    if action.expression:
        chained = _block(action.expression)
        if chained.keyword not in {"if", "with"}:
            raise TemplateError(f"{action} is not supported")
        chained.is_else_if = True
        current.append(chained)
        stack.append(chained)
    return ends_loop


def _template_call(block: _Block) -> tuple[str, str]:
    """Return the name and the argument of ``define``, ``template`` or ``block``."""
    match = _TEMPLATE_NAME.fullmatch(block.expression)
    if match is None:
        raise TemplateError(f"{block} needs the name of a template in double quotes")
    return match[1], match[2]


def _render(parts: Sequence[str | _Block], scope: _Scope) -> Iterator[str]:
    for part in parts:
        if isinstance(part, str):
            yield part
            continue
        scope.run.budget.spend(STEP_COST * (len(part.keyword) + len(part.expression)))
        if part.keyword in {"break", "continue"}:
            raise _Jump(part.keyword)
        if part.keyword in {"template", "block"}:
            yield from _render_template(part, scope)
        elif part.keyword != "define":
            yield from _render_action(part, scope)


def _render_action(block: _Block, scope: _Scope) -> Iterator[str]:
    match = _ASSIGNMENT.fullmatch(block.expression)
    names = [name for name in match.group(1, 2) if name] if match else []
    value = _Expression(match[4] if match else block.expression).evaluate(scope)
    if block.keyword == "range":
        yield from _render_range(block, names, value, scope)
        return
    if len(names) > 1:
        raise TemplateError(f"{block} assigns one value to two variables")
    if block.keyword:
        scope = scope.inner(value if block.keyword == "with" and value else scope.dot)
    if match and match[3] == "=":
        scope.variable(names[0])[0] = value
    elif match:
        scope.variables[names[0]] = [value]
    if block.keyword:
        yield from _render(block.body if value else block.otherwise or (), scope)
    elif not match:
        yield _to_text(value)


def _render_template(block: _Block, scope: _Scope) -> Iterator[str]:
    name, argument = _template_call(block)
    if name not in scope.run.definitions:
        raise TemplateError(f"template {name!r} is not defined")
    value = _Expression(argument).evaluate(scope) if argument else None
    try:
        yield from _render(scope.run.definitions[name].body, _Scope(value, value, scope.run))
    except _Jump as jump:
        raise TemplateError(f"{{{{{jump}}}}} is outside of a {{{{range}}}}") from None


def _render_range(block: _Block, names: list[str], value: Any, scope: _Scope) -> Iterator[str]:
    items: Iterable[tuple[Any, Any]]
    if isinstance(value, Mapping):
        items = sorted(value.items(), key=lambda item: str(item[0]))
    elif isinstance(value, list | tuple | None):
        items = enumerate(value or ())
    elif type(value) is int:
        value = max(value, 0)
        items = enumerate(range(value))
    else:
        raise TemplateError(f"range can't iterate over {_to_text(value):.40}")
    for key, item in items:
        inner = scope.inner(item)
        if names:
            inner.variables[names[-1]] = [item]
        if len(names) > 1:
            inner.variables[names[0]] = [key]
        try:
            yield from _render(block.body, inner)
        except _Jump as jump:
            if str(jump) == "break":
                break
    if not value:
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
        decisive = {"and": False, "or": True}.get(self._peek())
        while self._peek() not in {"", "|", ")", ",", ":="}:
            operands.append(self._operand(scope))
            if len(operands) > 1 and bool(operands[-1]) is decisive:
                self._skip_operands()  # short circuit: they may be invalid for this value
        if not operands:
            raise TemplateError(f"missing value in {{{{{self._text}}}}}")
        first, *arguments = operands
        for argument in arguments:
            if isinstance(argument, _Name):
                raise TemplateError(f"{argument.text!r} is not a field, a string or a function")
        if piped is not _NOTHING:
            arguments.append(piped)
        if isinstance(first, _Name):
            return self._call(first.text, arguments, scope.run)
        if arguments:
            raise TemplateError(f"{_to_text(first)!r:.40} is not a function")
        return first

    def _skip_operands(self) -> None:
        depth = 0
        while (word := self._peek()) and (depth or word not in {"|", ")"}):
            depth += (word == "(") - (word == ")")
            self._position += 1

    def _call(self, name: str, arguments: list[Any], run: _Run) -> Any:
        function = run.functions.get(name)
        if function is None:
            if arguments:
                raise TemplateError(f"unknown function {name!r} in the template")
            raise TemplateError(f"{name!r} is not a field, a string or a function")
        run.budget.spend(_call_cost(name, arguments))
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
        if word[0] == '"':
            return _unquote(word)
        if _LITERAL.fullmatch(word):
            return json.loads(word)
        if word == "nil":
            return None
        if word.startswith("$"):
            name, _, path = word.partition(".")
            return _member(scope.root if name == "$" else scope.variable(name)[0], path)
        return _member(scope.dot, word) if word.startswith(".") else _Name(word)


def _unquote(word: str) -> str:
    """Return the value of a Go string literal."""

    def unescape(match: re.Match[bytes]) -> bytes:
        code = match[1]
        if len(code) == 1:
            return bytes([_ESCAPES[code[0]]])
        if code[:1] in b"uU":
            return chr(int(code[1:], 16)).encode()
        return bytes([int(code[1:], 16) if code[:1] == b"x" else int(code, 8)])

    try:
        return _ESCAPE.sub(unescape, word[1:-1].encode()).decode()
    except (KeyError, ValueError, OverflowError):
        raise TemplateError(f"{word!r:.200} is not a valid string") from None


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
        case "join", [separator, *items]:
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


def _compare(test: Callable[[Any, Any], bool], first: Any, second: Any) -> bool:
    """Compare two values. A number and a string of digits, such as ``.Task.Slot``, compare as numbers."""
    if {type(first), type(second)} == {int, str}:
        if not f"{first}{second}".isdecimal():
            if test in {operator.eq, operator.ne}:
                return test(first, second)
            raise TypeError("incompatible types for comparison")
        first, second = int(first), int(second)
    return test(first, second)


def _equal(first: Any, *others: Any) -> bool:
    if not others:
        raise TypeError("missing argument for comparison")
    return any(_compare(operator.eq, first, other) for other in others)


def _print(*values: Any) -> str:
    """Concatenate values, with a space between two that are not strings."""
    return "".join(
        _to_text(value)
        if isinstance(before, str) or isinstance(value, str)
        else f" {_to_text(value)}"
        for before, value in pairwise(("", *values))
    )


def _urlquery(*values: Any) -> str:
    from urllib.parse import quote_plus

    return quote_plus(_print(*values), errors="surrogateescape")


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
            text = json.dumps(_to_text(value), ensure_ascii=False)
        elif kind in "xX" and isinstance(value, str):
            text = value.encode(errors="surrogateescape").hex()
            text = text.upper() if kind == "X" else text
        elif kind in "xXfg":
            text = format(value, (f".{precision}" if precision and kind in "fg" else "") + kind)
        else:
            text = _to_text(value)[: int(precision) if precision and kind == "s" else None]
        padding = min(int(width or 0), MAX_PADDING)
        if "-" in flags:
            return text.ljust(padding)
        return text.rjust(padding, "0" if "0" in flags and kind in "dxXfg" else " ")

    return _VERB.sub(verb, form)


_HTML: Final = str.maketrans(
    {"&": "&amp;", "<": "&lt;", ">": "&gt;", '"': "&#34;", "'": "&#39;", "\0": "\ufffd"}
)
_JS: Final = {code: f"\\u{code:04X}" for code in (*range(32), *b"<>&=", 0x2028, 0x2029)} | {
    code: f"\\{code:c}" for code in b"\\'\""
}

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
    "print": _print,
    "html": lambda *values: _print(*values).translate(_HTML),
    "js": lambda *values: _print(*values).translate(_JS),
    "urlquery": _urlquery,
    "printf": _printf,
    "eq": _equal,
    **{name: partial(_compare, getattr(operator, name)) for name in ("ne", "lt", "le", "gt", "ge")},
    "and": lambda *values: _first(values, wanted=False),
    "or": lambda *values: _first(values, wanted=True),
    "not": lambda value: not value,
}
