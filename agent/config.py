"""The daemon's options: from flags, then from ``/etc/swarm/daemon.toml``, then the defaults."""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import difflib
import os
import re
import socket
import tomllib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network
from pathlib import Path
from typing import Any, Final

from agent.dataplane.model import check_outbound_pools
from swarm.contract import DAEMON_CONFIG, RUN_DIR, SOCKET_GROUP, STATE_DIR, SWARM_CONFIG
from swarm.docker.tls_files import TlsFiles
from swarm.errors import InvalidArgumentError
from swarm.net.sockets import split_target
from swarm.process.log import LEVELS
from swarm.settings.devices import is_path
from swarm.timing import MAX_STOP_LEASE, STOP_LEASE
from swarm.util.durations import SECOND, parse_duration
from swarm.util.text import decode

MAX_FILE_SIZE: Final = 1 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The options of ``swarm daemon``; see its help. Flags and keys use ``-`` instead of ``_``."""

    state_dir: Path = Path(STATE_DIR)
    run_dir: Path = Path(RUN_DIR)
    socket_group: str = SOCKET_GROUP
    hostname: str = ""
    gossip_timing: str = "lan"
    metrics_addr: str = ""
    api_addr: str = ""
    api_name: tuple[str, ...] = ()
    api_tlscacert: Path | None = None
    api_tlscert: Path | None = None
    api_tlskey: Path | None = None
    share: tuple[Path, ...] = ()
    engine: Path | None = None
    replace_docker_socket: bool = False
    outbound_pool: IPv4Network | None = None
    outbound_pool6: IPv6Network | None = None
    fast_path: bool = True
    esp_in_udp: bool = True
    service_exec: bool = True
    allow_devices: tuple[str, ...] = ()
    allow_privileged: bool = False
    stop_lease: float = STOP_LEASE
    log_level: str = "info"

    @property
    def node_name(self) -> str:
        """The ``hostname`` option if it is set, or else the host's current name."""
        return self.hostname or socket.gethostname()

    @property
    def api_tls(self) -> TlsFiles | None:
        """The operator's own TLS files for ``api_addr``, if there are any."""
        if self.api_tlscacert and self.api_tlscert and self.api_tlskey:
            return TlsFiles(self.api_tlscacert, self.api_tlscert, self.api_tlskey)
        return None


_DEFAULTS: Final = {
    field.name.replace("_", "-"): field.default for field in dataclasses.fields(Options)
}
KEYS: Final = tuple(_DEFAULTS)


def _one_of(*choices: str) -> Callable[[str], str]:
    def check(text: str) -> str:
        if text.lower() not in choices:
            raise InvalidArgumentError(f"{text!r} is not one of {', '.join(choices)}")
        return text.lower()

    return check


def _address(text: str) -> str:
    if text:
        split_target(text)
    return text


def _directory(text: str) -> Path:
    if not Path(text).is_dir():
        raise InvalidArgumentError(f"{text} is not a directory")
    return Path(text).resolve()


def _device_pattern(text: str) -> str:
    pattern = text.removesuffix("/")
    if not is_path(pattern) or not f"{pattern}/".startswith("/dev/"):
        raise InvalidArgumentError(
            f"{text!r} is not a path below /dev without colons, such as /dev/fuse or /dev/ttyUSB*"
        )
    return pattern


def _pool(text: str) -> IPv4Network:
    try:
        pool = IPv4Network(text, strict=False)
    except ValueError as error:
        raise InvalidArgumentError(
            f"{text!r} is not an IPv4 subnet such as 172.30.0.0/16"
        ) from error
    check_outbound_pools(pool, None)
    return pool


def _pool6(text: str) -> IPv6Network:
    try:
        pool = IPv6Network(text, strict=False)
    except ValueError as error:
        raise InvalidArgumentError(f"{text!r} is not an IPv6 subnet such as fd00:1::/64") from error
    check_outbound_pools(None, pool)
    return pool


def _lease(text: str) -> float:
    with contextlib.suppress(InvalidArgumentError):
        seconds = parse_duration(text) / SECOND
        if STOP_LEASE <= seconds <= MAX_STOP_LEASE:
            return seconds
    raise InvalidArgumentError(
        f"{text!r} is not a duration from {STOP_LEASE:.0f}s to {MAX_STOP_LEASE / 60:.0f}m"
    )


_TLS_KEYS: Final = ("api-tlscacert", "api-tlscert", "api-tlskey")
_PATHS: Final = ("state-dir", "run-dir", "share", "engine", *_TLS_KEYS)
_CONVERTERS: Final[Mapping[str, Callable[[str], object]]] = {
    "state-dir": Path,
    "run-dir": Path,
    "gossip-timing": _one_of("lan", "local"),
    "metrics-addr": _address,
    "api-addr": _address,
    **dict.fromkeys(_TLS_KEYS, lambda text: Path(text).absolute()),
    "share": _directory,
    "engine": lambda text: Path(text.removeprefix("unix://")).absolute(),
    "outbound-pool": _pool,
    "outbound-pool6": _pool6,
    "allow-devices": _device_pattern,
    "stop-lease": _lease,
    "log-level": _one_of(*LEVELS),
}


def parse_flags(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Parse the flags of ``python -m agent``. Options that are not given are None."""
    parser = argparse.ArgumentParser(prog="python -m agent", description="Run a swarm node.")
    parser.add_argument("--config", type=Path)
    parser.add_argument("--validate", action="store_true")
    for key, default in _DEFAULTS.items():
        if isinstance(default, bool):
            parser.add_argument(f"--{key}", action=argparse.BooleanOptionalAction)
        else:
            parser.add_argument(f"--{key}", action="append" if default == () else "store")
    return parser.parse_args(arguments)


def load(flags: argparse.Namespace) -> Options:
    """Combine the flags with the configuration file. Only a file named by ``--config`` must exist.

    Raises:
        InvalidArgumentError: a flag or the file is invalid; the message names the flag or the line.
        HostError: with ``--validate``, a TLS file is unusable. That does not stop a daemon.
    """
    path = flags.config or Path(os.environ.get(SWARM_CONFIG) or DAEMON_CONFIG)
    values = read_file(path) if flags.config or os.path.lexists(path) else {}
    for key in KEYS:
        given = getattr(flags, key.replace("-", "_"))
        if given is not None:
            try:
                values[key] = _convert(key, given)
            except InvalidArgumentError as error:
                raise InvalidArgumentError(f"--{key}: {error}") from error
    missing = [key for key in _TLS_KEYS if key not in values]
    if 0 < len(missing) < len(_TLS_KEYS):
        raise InvalidArgumentError(
            f"the API's own TLS files are incomplete: set {' and '.join(missing)} too"
        )
    options = Options(**{key.replace("-", "_"): value for key, value in values.items()})
    if flags.validate and options.api_tls:
        options.api_tls.validate()
    return options


def read_file(path: Path) -> dict[str, Any]:
    """Read and validate a configuration file. Raises the same errors as :func:`load`."""
    text = _read_text(path)
    try:
        content = tomllib.loads(text)
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        raise InvalidArgumentError(
            f'{path} is not valid TOML: {error}. Each line has the form: log-level = "debug"'
        ) from error
    values = {}
    for key, value in content.items():
        try:
            _check(key, value)
            values[key] = _convert(key, value)
        except InvalidArgumentError as error:
            raise InvalidArgumentError(f"{path}, line {_line_of(key, text)}: {error}") from error
    return values


def _read_text(path: Path) -> str:
    try:
        with path.open("rb") as file:
            data = file.read(MAX_FILE_SIZE + 1)
    except OSError as error:
        raise InvalidArgumentError(f"cannot read {path}: {error.strerror}") from error
    if len(data) > MAX_FILE_SIZE:
        raise InvalidArgumentError(f"{path} is larger than {MAX_FILE_SIZE >> 20} MiB")
    text = re.sub(r"\r\n?", "\n", decode(data, str(path)))
    # Text copied from a web page may contain no-break spaces. Replace them, except in strings.
    return re.sub(r"""("(?:\\.|[^"\\\n])*"|'[^'\n]*')|\xa0""", lambda match: match[1] or " ", text)


def _check(key: str, value: object) -> None:
    """Validate a configuration file entry: its key, its type, and that paths are absolute."""
    if key not in KEYS:
        if isinstance(value, dict):
            raise InvalidArgumentError(f"unknown table {key!r}: all keys belong at the top level")
        close = difflib.get_close_matches(key.lower().replace("_", "-").lstrip("-"), KEYS, n=1)
        hint = f"did you mean {close[0]!r}?" if close else f"the keys are {', '.join(KEYS)}"
        raise InvalidArgumentError(f"unknown key {key!r}; {hint}")
    if isinstance(_DEFAULTS[key], bool):
        if not isinstance(value, bool):
            raise InvalidArgumentError(f"{key} must be true or false, without quotes")
        return
    is_list = _DEFAULTS[key] == ()
    items = value if is_list and isinstance(value, list) else [value]
    prefixes = ("/", "unix:///") if key == "engine" else ("/",)
    for text in items:
        if not isinstance(text, str) or re.search(r"[\x00-\x1f]", text):
            raise InvalidArgumentError(
                f"{key} must be {'a list of strings' if is_list else 'a string'} on one line"
            )
        if key in _PATHS and not text.startswith(prefixes):
            raise InvalidArgumentError(f"{key} must be an absolute path, not {text!r}")


def _convert(key: str, value: Any) -> object:
    if isinstance(value, bool):
        return value
    convert = _CONVERTERS.get(key, str)
    if _DEFAULTS[key] == ():
        return tuple(map(convert, value if isinstance(value, list) else [value]))
    return convert(value)


def _line_of(key: str, text: str) -> int:
    """Return the line that defines a top-level key, which ``tomllib`` does not report."""
    lines = text.split("\n")
    for number, line in enumerate(lines, start=1):
        name = line.partition("=")[0]
        try:
            if key in tomllib.loads(line if name.lstrip().startswith("[") else f"{name} = 0"):
                return number
        except tomllib.TOMLDecodeError:  # a comment, or part of a value
            continue
    return len(lines)
