"""Formats values as Go's ``fmt`` package does.

Python's values stand for Go's: ``int``, ``float64``, ``string``, ``bool``, ``[]byte``, nil, slices
and maps. The classes here stand for the types that Python lacks.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from types import MappingProxyType
from typing import Any, Final

from swarm.docker.go_literals import from_bytes, is_code_point, quote, to_bytes

MAX_WIDTH: Final = 1_000_000
"""Go's limit for a width or precision."""

_DIRECTIVE: Final = re.compile(
    r"%(?P<flags>[-+# 0]*+)(?P<width_index>\[[^\]]{0,9}\])?(?P<width>\*|[0-9]{1,6})?"
    r"(?:(?P<dot>\.(?=.))(?P<precision_index>\[[^\]]{0,9}\])?(?P<precision>\*|[0-9]{1,6})?)?"
    r"(?P<verb_index>\[[^\]]{0,9}\])?(?P<verb>.?)",
    re.DOTALL,
)
_BASES: Final = {"v": "d", "d": "d", "b": "b", "o": "o", "O": "o", "x": "x", "X": "X"}
_NO_BACKQUOTES: Final = re.compile("[\x00-\x08\x0a-\x1f`\x7f\ufeff\udc80-\udcff]")


class Struct(dict[str, Any]):
    """A Go struct, represented as a dict of its fields in order. Other mappings are Go maps.

    Attributes:
        zeros: the values of fields that the dict may lack, because JSON omits them.
    """

    zeros: Mapping[str, Any] = MappingProxyType({})

    def __missing__(self, key: str) -> Any:
        return self.zeros[key]


class Stringer:
    """A value that formats itself for ``%v``, ``%s`` and ``%q``, like Go's ``fmt.Stringer``."""

    __slots__ = ()

    def text(self) -> str:
        raise NotImplementedError


class Nil:
    """Marker class for empty Go values that are encoded as ``null`` in JSON."""


class _NilPointer(Nil, Stringer):
    def __bool__(self) -> bool:
        return False

    def text(self) -> str:
        return "<nil>"


NIL: Final = _NilPointer()


class Byte(int):
    """A Go ``byte``, which results from indexing a string."""


class NumericString(str):
    """A string of digits that ``%d`` accepts as a number."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class _Verb:
    """A parsed formatting directive: a verb such as ``%d`` with its flags, width and precision.

    For ``%v``, the flag ``#`` sets ``as_source`` and the flag ``+`` sets ``with_names``.
    """

    letter: str = "v"
    flags: str = ""
    width: int = 0
    precision: int | None = None
    as_source: bool = False
    with_names: bool = False

    @property
    def pads_with_zeros(self) -> bool:
        return "0" in self.flags and "-" not in self.flags

    def pad(self, text: str, *, zeros: bool = True) -> str:
        if "-" in self.flags:
            return text.ljust(self.width)
        return text.rjust(self.width, "0" if zeros and self.pads_with_zeros else " ")

    def sign(self, *, is_negative: bool) -> str:
        if is_negative:
            return "-"
        if "+" in self.flags:
            return "+"
        return " " if " " in self.flags else ""


_PLAIN: Final = _Verb()


def show(value: object) -> str:
    """Format a value like Go's ``%v``."""
    # Fast path: split can produce very long lists.
    if type(value) is list and set(map(type, value)) == {str}:
        return f"[{' '.join(value)}]"
    return value if type(value) is str else "".join(_argument(value, _PLAIN))


def sprint(*values: object) -> str:
    """Concatenate values like Go's ``fmt.Sprint``, with spaces between adjacent non-strings."""
    pieces = []
    for previous, value in pairwise(("", *values)):
        if not isinstance(previous, str) and not isinstance(value, str):
            pieces.append(" ")
        pieces.append(show(value))
    return "".join(pieces)


def sprintf(form: str, values: Sequence[object], spend: Callable[[int], None]) -> str:
    """Format values like Go's ``fmt.Sprintf``.

    ``spend`` is called with the length of each piece of output, and may raise to abort.
    """
    pieces = []
    for piece in _Formatter(values).pieces(form):
        spend(len(piece))
        pieces.append(piece)
    return "".join(pieces)


def type_name(value: object) -> str:
    """Return the name of a value's Go type, inferring the element type of slices and maps."""
    if isinstance(value, Struct):
        return "struct"
    if isinstance(value, Mapping):
        return f"map[string]{_element_type(value.values())}"
    if isinstance(value, list | tuple):
        return f"[]{_element_type(value)}"
    names = ((bool, "bool"), (Byte, "uint8"), (int, "int"), (float, "float64"), (str, "string"))
    return next((name for kind, name in names if isinstance(value, kind)), "<nil>")


def _element_type(items: Iterable[object]) -> str:
    return "string" if all(isinstance(item, str) for item in items) else "interface {}"


class _Formatter:
    """Applies a format string to its arguments. As in Go, errors are written into the output."""

    def __init__(self, values: Sequence[object]) -> None:
        self._values = values
        self._next = 0
        self._is_reordered = False
        self._has_bad_index = False

    def pieces(self, form: str) -> Iterator[str]:
        position = 0
        for match in _DIRECTIVE.finditer(form):
            yield form[position : match.start()]
            yield from self._directive(match)
            position = match.end()
        yield form[position:]
        extra = self._values[self._next :]
        if extra and not self._is_reordered:
            named = ("<nil>" if v is None else f"{type_name(v)}={show(v)}" for v in extra)
            yield f"%!(EXTRA {', '.join(named)})"

    def _directive(self, match: re.Match[str]) -> Iterator[str]:
        flags = match["flags"][:64]
        letter = match["verb"]
        precision = None
        self._has_bad_index = False
        width = self._number(match["width_index"], match["width"])
        if width is None:
            yield "%!(BADWIDTH)"
        elif width < 0:
            flags += "-"
        if match["dot"]:
            self._has_bad_index |= bool(match["width_index"] and match["width"] != "*")
            precision = self._number(match["precision_index"], match["precision"], is_width=False)
            if precision is None or precision < 0:
                precision = None
                yield "%!(BADPREC)"
        self._seek(match["verb_index"])
        if not letter:
            yield "%!(NOVERB)"
        elif letter == "%":
            yield "%"
        elif self._has_bad_index or self._next >= len(self._values):
            yield f"%!{letter}({'BADINDEX' if self._has_bad_index else 'MISSING'})"
        else:
            verb = _Verb(letter, flags, abs(width or 0), precision)
            if letter in "vw":
                plain = flags.replace("#", "").replace("+", "")
                verb = replace(verb, flags=plain, as_source="#" in flags, with_names="+" in flags)
            self._next += 1
            yield from _argument(self._values[self._next - 1], verb)

    def _seek(self, index: str | None) -> None:
        """Select the next argument from an explicit index such as ``[2]``, if there is one."""
        if index:
            self._is_reordered = True
            digits = index[1:-1]
            if digits.isascii() and digits.isdecimal() and 0 < int(digits) <= len(self._values):
                self._next = int(digits) - 1
            else:
                self._has_bad_index = True

    def _number(self, index: str | None, text: str | None, *, is_width: bool = True) -> int | None:
        """Return a directive's width or precision, or None if ``*`` has no valid argument."""
        self._seek(index)
        if text != "*":
            self._has_bad_index |= bool(is_width and index and text)
            return int(text or 0)
        if self._next >= len(self._values):
            return None
        value = self._values[self._next]
        self._next += 1
        if isinstance(value, int) and not isinstance(value, bool) and abs(value) <= MAX_WIDTH:
            return value
        return None


def _argument(value: object, verb: _Verb) -> Iterator[str]:
    if verb.letter == "T":
        precision = None if value is None else verb.precision
        yield verb.pad(type_name(value)[:precision])
    elif value is None:
        yield verb.pad("<nil>") if verb.letter == "v" else f"%!{verb.letter}(<nil>)"
    elif verb.letter in "pw":
        yield from _bad_verb(value, verb)
    else:
        yield from _element(value, verb)


def _element(value: object, verb: _Verb) -> Iterator[str]:
    if verb is _PLAIN and type(value) is str:
        yield value
    elif value is None:
        yield "interface {}(nil)" if verb.as_source else "<nil>"
    elif isinstance(value, Stringer) and verb.letter in "vsq":
        yield from _element(value.text(), verb)
    elif isinstance(value, bytes):
        as_text = verb.letter in "sqxX"
        yield from _element(from_bytes(value) if as_text else list(map(Byte, value)), verb)
    elif isinstance(value, Mapping | list | tuple):
        yield from _collection(value, verb)
    elif (text := _scalar(value, verb)) is not None:
        yield text
    else:
        yield from _bad_verb(value, verb)


def _bad_verb(value: object, verb: _Verb) -> Iterator[str]:
    yield f"%!{verb.letter}({type_name(value)}="
    yield from _element(value, replace(verb, letter="v"))
    yield ")"


def _collection(value: Mapping[str, Any] | Sequence[Any], verb: _Verb) -> Iterator[str]:
    """Format a slice, map or struct by applying the verb to each element."""
    is_struct = isinstance(value, Struct)
    has_keys = isinstance(value, Mapping)
    if verb.as_source:
        yield type_name(value) + "{"
    elif is_struct:
        yield "{"
    else:
        yield "map[" if has_keys else "["
    items: Iterable[Any] = value
    if isinstance(value, Struct):
        items = {**value.zeros, **value}
    elif has_keys:
        items = sorted(value)
    for index, item in enumerate(items):
        if index > 0:
            yield ", " if verb.as_source else " "
        if not is_struct:
            yield from _element(item, verb)
        elif verb.as_source or verb.with_names:
            yield f"{item}:"
        if has_keys:
            yield "" if is_struct else ":"
            yield from _element(value[item], verb)
    yield "}" if verb.as_source or is_struct else "]"


def _scalar(value: object, verb: _Verb) -> str | None:
    """Format a value; return None if the verb does not apply to its type."""
    if isinstance(value, bool):
        return verb.pad(str(value).lower()) if verb.letter in "tv" else None
    if isinstance(value, int):
        return _character(value, verb) if verb.letter in "cqU" else _integer(value, verb)
    if isinstance(value, NumericString) and verb.letter == "d":
        return _integer(int(value), verb)
    return _float(value, verb) if isinstance(value, float) else _string(str(value), verb)


def _integer(value: int, verb: _Verb) -> str | None:
    if verb.letter not in _BASES:
        return None
    if isinstance(value, Byte) and verb.as_source:
        verb = replace(verb, letter="x", flags=f"{verb.flags}#")
    if verb.precision == 0 and value == 0:
        return " " * verb.width
    sign = verb.sign(is_negative=value < 0)
    base = _BASES[verb.letter]
    digits = format(abs(value), base)
    if verb.precision is not None:
        digits = digits.zfill(verb.precision)
    elif verb.pads_with_zeros:
        digits = digits.zfill(verb.width - len(sign))
    if "#" in verb.flags and base in "bxX":
        digits = f"0{base}{digits}"
    elif "#" in verb.flags and base == "o" and digits[0] != "0":
        digits = f"0{digits}"
    return verb.pad(sign + ("0o" if verb.letter == "O" else "") + digits, zeros=False)


def _character(value: int, verb: _Verb) -> str:
    character = chr(value) if is_code_point(value) else "\ufffd"
    if verb.letter == "c":
        return verb.pad(character)
    if verb.letter == "q":
        return verb.pad(quote(character, "'", ascii_only="+" in verb.flags))
    text = "U+" + f"{value % 2**64:X}".zfill(max(verb.precision or 0, 4))
    if "#" in verb.flags and is_code_point(value) and character.isprintable():
        text += f" '{character}'"
    return verb.pad(text, zeros=False)


def _string(value: str, verb: _Verb) -> str | None:
    if verb.letter in "xX":
        prefix = "0x" if "#" in verb.flags else ""
        data = to_bytes(value)[: verb.precision]
        digits = data.hex(" ").replace(" ", f" {prefix}") if " " in verb.flags else data.hex()
        text = prefix + digits if data else ""
        return verb.pad(text.upper() if verb.letter == "X" else text)
    if verb.letter not in "vsq":
        return None
    text = value[: verb.precision]
    if verb.letter != "q" and not verb.as_source:
        return verb.pad(text)
    if "#" in verb.flags and not _NO_BACKQUOTES.search(text):
        return verb.pad(f"`{text}`")
    return verb.pad(quote(text, ascii_only="+" in verb.flags))


def _float(value: float, verb: _Verb) -> str | None:
    letter = verb.letter.replace("v", "g")
    precision = verb.precision
    digits = 6 if precision is None else precision
    if letter not in "beEfFgGxX":
        return None
    if letter == "b":
        exponent = max(math.frexp(value)[1] - 53, -1074) if value else -1074
        text = f"{int(math.ldexp(abs(value), -exponent))}p{exponent:+d}"
    elif letter in "xX":
        text = _hexadecimal(abs(value), precision)
    elif letter in "gG" and precision is None:
        text = shortest(abs(value), -4, 6)
    else:
        text = format(abs(value), f".{digits}{letter.lower()}")
    if "#" in verb.flags and letter != "b":
        text = _with_point(text, significant=digits if letter in "gGx" else 0)
    if letter.isupper():
        text = text.upper()
    sign = verb.sign(is_negative=math.copysign(1, value) < 0)
    if verb.pads_with_zeros:
        text = text.rjust(verb.width - len(sign), "0")
    return verb.pad(sign + text)


def shortest(value: float, low: int, high: int) -> str:
    """Format a float with the fewest digits that identify it uniquely.

    Scientific notation is used unless ``low <= exponent < high``.
    """
    from decimal import Decimal

    number = Decimal(repr(value)).normalize()
    if low <= number.adjusted() < high:
        return f"{number:f}"
    mantissa, _, exponent = f"{number:e}".partition("e")
    return f"{mantissa}e{int(exponent):+03d}"


def _hexadecimal(value: float, precision: int | None) -> str:
    fraction, exponent = math.frexp(value)
    places = 13 if precision is None else min(precision, 13)
    mantissa = round(math.ldexp(fraction, 4 * places + 1))
    if value:
        exponent -= 1
    if mantissa >> (4 * places + 1):  # rounded up to 2
        mantissa >>= 1
        exponent += 1
    text = f"{mantissa:x}".zfill(places + 1)
    digits = text[1:].rstrip("0").ljust(precision or 0, "0")
    return f"0x{text[0]}{'.' if digits else ''}{digits}p{exponent:+03d}"


def _with_point(text: str, significant: int) -> str:
    """Apply Go's ``#`` flag to a float: add a decimal point and pad to ``significant`` digits."""
    mantissa, mark, exponent = text.partition("p" if "p" in text else "e")
    count = 1 if mantissa == "0" else len(mantissa.replace(".", "").lstrip("0"))
    if "." not in mantissa:
        mantissa += "."
    padding = "0" * (significant - count)
    return mantissa + padding + mark + exponent
