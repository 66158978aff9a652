"""Generates Go templates from a seed, and renders them with Go's own ``text/template``.

The docker command serves as the renderer.
"""

from __future__ import annotations

import json
import os
import random
import socketserver
import subprocess
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler
from pathlib import Path

from swarm.docker.go_literals import from_bytes, to_bytes

VOLUME = {
    "Driver": "wéb server_one",
    "Labels": {"a": "1", "b": "<x> & 'y'", "empty": "", "z.z": "日本"},
    "Status": {"half": 0.5, "list": [1.5, "two", True], "map": {"k": 2.5, "l": "v"}, "on": True},
}
"""The data. Go reads it into a struct with a string, a map of strings and a map of any values."""

STRINGS = (
    *('""', '"a"', '"b"', '"abc"', '"12"', '"a,b,c"', '","', '" "', '"hello wORLD it\'s x_y 1a"'),
    *('"straße ǆ İ"', '"é"', '"日本語"', '"😀"', r'"\xff"', r'"\303\251"', r'"\U0001F600\u00a0"'),
    *(r'"\a\b\f\n\r\t\v\x00\x7f"', r'"\"\\"', r'"\u2028"', "\"<a href='b'>&+~\"", '"}}"', '"{{"'),
    *('"`"', "`a\\n`", '`"`', "`x\r\ny`", ".Driver", "$.Driver", ".Labels.a", ".Labels.b"),
)
INTEGERS = (
    *("0", "1", "2", "3", "-1", "+7", "-0", "42", "255", "1000000", "0x1F", "0XaE", "-0x10", "017"),
    *("0o17", "0b101", "1_000", "0x_f", "9223372036854775807", "-9223372036854775808", "55296"),
    *("'a'", "'é'", "'😀'", r"'\n'", r"'\''", "'\"'", "'}'", "' '", r"'\x41'", r"'\377'", "'.'"),
)
FLOATS = (
    *("0.0", "-0.0", "1.0", "1.5", "-2.25", ".5", "-.5", "1.", "0.1", "2.5", "1e3", "1E-7", "1e6"),
    *("123456.789", "1234567.0", "1e20", "1e21", "0.00001", "0.0001", "1_0.2_5", "0x1p-2", "09.5"),
    *("0x1.8p1", "1.999999", "5e-324", "1.7976931348623157e308"),
)
TEXTS = ("", "", "x", " ", " \t\r\n", " y ", "\u00a0", "é", "}", "}}", "{ ", "-", "'", '"')
MISTAKES = (
    *(".Missing", ".Driver.Length", "(len 3)", "(len true)", '(index (split "a" ",") 5)', "(not)"),
    *('(index "a" "b")', "(index 1 1)", "(index nil 1)", "(slice 1)", '(slice "abc" 0 1 2)'),
    *('(lt 1 "a")', "(eq 1)", "(ne 1 2 3)", "(and)", "(len)", "(upper)", '(upper "a" "b")'),
    *("(printf)", "(printf 1)", '(pad "a" "b" 1)', '(truncate "a" "b")', "(1 2)"),
    *("(.Driver 1)", '(join 1 ",")', '(split "a" 1)', "(json)", '(slice "abc" 1.5)'),
)
"""Expressions that parse, but fail when they are evaluated."""


class Generator:
    """Writes templates that parse.

    Arguments have the types that their functions need, except in ``MISTAKES``.
    """

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(seed)
        self._variables: list[str] = []

    def template(self, depth: int = 2, *, in_loop: bool = False) -> str:
        outer = list(self._variables)
        parts = [self._statement(depth, in_loop) for _ in range(self._rng.randint(1, 2))]
        self._variables = outer
        return "".join(self._pick(*TEXTS) + part for part in parts) + self._pick(*TEXTS)

    def _pick(self, *choices):
        choice = self._rng.choice(choices)
        return choice() if callable(choice) else choice

    def _action(self, text: str) -> str:
        before = self._pick("", "", " ", "- ", "-\n\t")
        return "{{" + before + text + self._pick("", "", " ", " -", "\r\n-") + "}}"

    def _statement(self, depth: int, in_loop: bool) -> str:
        kind = self._rng.randrange(14 if depth else 10)
        if kind < 7:
            return self._action(self._value(2) if kind < 4 else self._printf(1))
        if kind == 7:
            if in_loop:
                return self._action(self._pick("break", "continue", "."))
            return self._pick("{{/* c */}}", "{{- /* }} ' \" \n */ -}}", '{{/*"*/ -}}')
        if kind < 10:
            value = self._value(1)
            if self._variables and kind == 9:
                return self._action(f"{self._pick(*self._variables)} = {value}")
            return self._action(self._declare() + self._pick(" := ", ":=") + value)
        return self._block(self._pick("if", "with", "range"), depth, in_loop)

    def _declare(self) -> str:
        self._variables.append(self._pick("$a", "$b", "$x_1"))
        return self._variables[-1]

    def _block(self, keyword: str, depth: int, in_loop: bool) -> str:
        outer, is_loop = list(self._variables), keyword == "range"
        value = self._pick(self._collection, "3", "0", "-1") if is_loop else self._value(1)
        if self._variables and self._rng.random() < 0.3:
            value = f"{self._pick(*self._variables)} = {value}"
        elif is_loop and not value[-1].isdecimal() and self._rng.random() < 0.3:
            value = f"$k, {self._declare()} := {value}"
            self._variables.append("$k")
        elif self._rng.random() < 0.3:
            value = f"{self._declare()} := {value}"
        text = self._action(f"{keyword} {value}")
        text += self.template(depth - 1, in_loop=in_loop or is_loop)
        chained = "" if is_loop else f"else {keyword} {self._value(1)}"
        for branch in self._pick((), ("else",), (chained, "else")):
            if branch:
                text += self._action(branch) + self.template(depth - 1)
        self._variables = outer
        return text + self._action("end")

    def _call(self, name: str, *arguments: str) -> str:
        if arguments and self._rng.random() < 0.3:
            return f"({arguments[-1]} | {' '.join((name, *arguments[:-1]))})"
        return f"({' '.join((name, *arguments))})"

    def _values(self, depth: int, least: int = 0) -> list[str]:
        return [self._value(depth) for _ in range(self._rng.randint(least, 3))]

    def _value(self, depth: int) -> str:
        if self._rng.random() < 0.02:
            return self._pick(*MISTAKES).replace(" .", " $.").replace("(.", "($.")
        return self._pick(
            *[lambda: self._string(depth)] * 3,
            lambda: self._integer(depth),
            lambda: self._pick(*FLOATS, "$.Status.half"),
            lambda: self._boolean(depth),
            self._collection,
            lambda: self._pick(*self._variables, "$.Status.on"),
            lambda: (
                self._call(self._pick("and", "or"), *self._values(depth - 1, 1)) if depth else "1"
            ),
        )

    def _collection(self) -> str:
        return self._pick(
            *("$.Labels", "$.Status", "$.Status.list", "($.Status).map", '(split "" "")'),
            lambda: self._call("split", self._string(0), self._pick('","', '""', '" "', '"b"')),
            lambda: f'(slice (split "a,b,c" ",") {self._pick("", "1", "3", "0 2", "1 2 3")})',
        )

    def _string(self, depth: int) -> str:
        if not depth or self._rng.random() < 0.3:
            return self._pick(*(f"${each}" if each[0] == "." else each for each in STRINGS))
        text, count = self._string(depth - 1), self._pick("0", "1", "2", "3")
        variadic = self._pick("print", "println", "html", "js", "urlquery")
        return self._pick(
            lambda: self._call(self._pick("upper", "lower", "title"), text),
            lambda: self._call(variadic, *self._values(depth - 1)),
            lambda: self._call("json", self._value(depth - 1)),
            lambda: self._call("truncate", text, count),
            lambda: self._call("pad", text, count, self._pick("0", "2")),
            lambda: self._call("join", self._collection(), text),
            lambda: self._call("slice", f'(print {text} "é..")', count, self._pick("3", "4")),
            lambda: self._call("index", "$.Labels", self._pick('"a"', '"z.z"', text)),
            lambda: f"({self._printf(depth - 1)})",
            f"(print {self._pick('nil', 'nil 1', 'println')})",
        )

    def _integer(self, depth: int) -> str:
        if not depth or self._rng.random() < 0.6:
            return self._pick(*INTEGERS)
        return self._pick(
            lambda: self._call("len", self._pick(self._string(depth - 1), self._collection)),
            lambda: self._call("index", self._string(depth - 1), self._pick("0", "1")),
        )

    def _boolean(self, depth: int) -> str:
        if not depth:
            return self._pick("true", "false")
        operands = (lambda: self._string(depth - 1), lambda: self._integer(depth - 1))
        operand = self._rng.choice([*operands, lambda: self._pick(*FLOATS)])
        return self._pick(
            self._call(self._pick("eq", "ne", "lt", "le", "gt", "ge"), operand(), operand()),
            self._call("eq", operand(), operand(), operand()),
            self._call("not", self._value(depth - 1)),
        )

    def _printf(self, depth: int) -> str:
        form, values = "", []
        for _ in range(self._rng.randint(1, 2)):
            verbs, value = self._pick(
                ("svqxX", self._string(depth)),
                ("dvbcoOqxXU", self._integer(depth)),
                ("veEfFgGxXb", self._pick(*FLOATS)),
                ("vsdtqxfT%z!é", self._pick(self._value(depth), self._collection, "nil")),
            )
            flags = "".join(self._rng.sample("+-# 0", self._pick(0, 0, 1, 1, 2, 3)))
            width = self._pick("", "", "", "1", "6", "12", "*", "[1]*")
            precision = self._pick("", "", "", "", ".", ".0", ".2", ".9", ".20", ".*")
            index = self._pick(*[""] * 12, "[1]", "[2]", "[0]", "[9]", "[x]")
            form += (
                f"{self._pick('', '', 'é ')}%{flags}{width}{precision}{index}{self._pick(*verbs)}"
            )
            values += [
                self._pick("4", "-7", "0", '"w"') for _ in range((width + precision).count("*"))
            ]
            values.append(value)
        values = self._pick(*[values] * 8, values[:-1], [*values, "1", '"x"'])
        return " ".join(["printf", f'"{form}{self._pick(*[""] * 15, "%", "%-3.")}"', *values])


class Go:
    """Renders templates with ``docker volume inspect --format``, against a stub server."""

    def __init__(self, directory: Path) -> None:
        self._environment = {
            "PATH": os.environ["PATH"],
            "DOCKER_CONFIG": str(directory),
            "DOCKER_HOST": f"unix://{directory}/engine.sock",
            "DOCKER_API_VERSION": "1.44",
        }

    def render(self, template: str) -> str | None:
        """Return the result; None for an error."""
        result = self._inspect(template, ["volume"])
        return None if result.returncode else from_bytes(result.stdout).removesuffix("\n")

    def render_all(self, templates: Sequence[str]) -> list[str | None]:
        """Render templates that parse in a single call.

        Each volume selects one template, and may fail independently.
        """
        form = "".join(
            f'{{{{if eq .Name "{number}"}}}}\x02{number}\x03{template}\x03\x02{{{{end}}}}'
            for number, template in enumerate(templates)
        )
        result = self._inspect(form, map(str, range(len(templates))))
        assert result.stdout.strip(), result.stderr
        entries = from_bytes(result.stdout).split("\x03\x02\n")[:-1]
        found = dict(entry.removeprefix("\x02").split("\x03", 1) for entry in entries)
        return [found.get(str(number)) for number in range(len(templates))]

    def _inspect(self, form, names):
        command = ["docker", "volume", "inspect", "--format", to_bytes(form), *names]
        return subprocess.run(
            command, env=self._environment, capture_output=True, timeout=200, check=False
        )


class _Volumes(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        body = json.dumps({**VOLUME, "Name": self.path.rpartition("/")[2]}).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        """Log nothing."""


@contextmanager
def go(directory: Path) -> Iterator[Go]:
    with socketserver.ThreadingUnixStreamServer(f"{directory}/engine.sock", _Volumes) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        try:
            yield Go(directory)
        finally:
            server.shutdown()
            thread.join()
