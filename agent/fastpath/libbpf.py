"""ctypes bindings for libbpf. Library and kernel errors are raised as HostError.

Source: ``bpf/libbpf.h``, ``bpf/bpf.h``; Linux ``include/uapi/linux/bpf.h``.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import functools
import os
import struct
from collections.abc import Iterator, Mapping
from ctypes import c_bool, c_char_p, c_int, c_size_t, c_uint32, c_uint64, c_void_p
from typing import Final, Self

from swarm.errors import HostError
from swarm.linux.distribution import how_to_install
from swarm.reports.problems import FixableHostError

LIBRARY: Final = "libbpf.so.1"

_MAX_MAPS: Final = 16
"""Maximum number of maps that are listed for one BPF program."""
_PROGRAM_INFO: Final = struct.Struct("=4xI44xIQ")  # id, nr_map_ids, map_ids
_PROGRAM_NAME: Final = struct.Struct("=64x16s")
_ATTACH_OPTIONS: Final = struct.Struct("@NIi")  # sz, flags, replace_prog_fd
_REPLACE: Final = 1 << 2
_MAX_TCX: Final = 64
"""Maximum number of BPF programs on one tcx hook."""
_MAP_INFO: Final = struct.Struct("=4xI16x16s")  # id, name
_LRU_HASH: Final = 9
_LRU_RESERVE: Final = 128
"""Number of an LRU map's free entries that each CPU may keep to itself (``LOCAL_FREE_TARGET``)."""

_SIGNATURES: Final = {
    "libbpf_set_print": (c_void_p, c_void_p),
    "libbpf_num_possible_cpus": (c_int,),
    "bpf_object__open_mem": (c_void_p, c_char_p, c_size_t, c_void_p),
    "bpf_object__load": (c_int, c_void_p),
    "bpf_object__close": (None, c_void_p),
    "bpf_object__find_map_by_name": (c_void_p, c_void_p, c_char_p),
    "bpf_object__find_program_by_name": (c_void_p, c_void_p, c_char_p),
    "bpf_object__next_program": (c_void_p, c_void_p, c_void_p),
    "bpf_program__set_autoload": (c_int, c_void_p, c_bool),
    "bpf_program__fd": (c_int, c_void_p),
    "bpf_object__next_map": (c_void_p, c_void_p, c_void_p),
    "bpf_map__type": (c_int, c_void_p),
    "bpf_map__max_entries": (c_uint32, c_void_p),
    "bpf_map__set_max_entries": (c_int, c_void_p, c_uint32),
    "bpf_map__fd": (c_int, c_void_p),
    "bpf_map__reuse_fd": (c_int, c_void_p, c_int),
    "bpf_map_lookup_elem": (c_int, c_int, c_char_p, c_void_p),
    "bpf_map_update_elem": (c_int, c_int, c_char_p, c_char_p, c_uint64),
    "bpf_map_delete_elem": (c_int, c_int, c_char_p),
    "bpf_map_get_next_key": (c_int, c_int, c_char_p, c_void_p),
    "bpf_prog_attach_opts": (c_int, c_int, c_int, c_int, c_char_p),
    "bpf_prog_detach2": (c_int, c_int, c_int, c_int),
    "bpf_prog_query": (c_int, c_int, c_int, c_uint32, c_void_p, c_void_p, c_void_p),
    "bpf_prog_bind_map": (c_int, c_int, c_int, c_void_p),
    "bpf_prog_get_fd_by_id": (c_int, c_uint32),
    "bpf_map_get_fd_by_id": (c_int, c_uint32),
    "bpf_obj_get_info_by_fd": (c_int, c_int, c_void_p, c_void_p),
}


class Programs:
    """The loaded programs and maps of a BPF object file.

    Attached programs stay loaded after it is closed.

    Args:
        content: the content of the object file.
        shared: descriptors of existing maps, which replace the file's maps of the same name.
        only_maps: create the maps, but spare the kernel the work of verifying the programs.
    """

    def __init__(
        self, content: bytes, shared: Mapping[str, int], *, only_maps: bool = False
    ) -> None:
        self._library = library = _load()
        self._object = library.bpf_object__open_mem(content, len(content), None)
        if not self._object:
            reason = os.strerror(ctypes.get_errno())
            raise HostError(f"libbpf cannot read the compiled BPF programs: {reason}")
        try:
            self._enlarge_lru_maps()
            for name, descriptor in shared.items():
                if handle := library.bpf_object__find_map_by_name(self._object, name.encode()):
                    _check(library.bpf_map__reuse_fd(handle, descriptor), f"share the map {name}")
            if only_maps:
                program = None
                while program := library.bpf_object__next_program(self._object, program):
                    _check(library.bpf_program__set_autoload(program, 0), "skip a BPF program")
            _check(library.bpf_object__load(self._object), "load the BPF programs")
        except HostError:
            self.close()
            raise

    def _enlarge_lru_maps(self) -> None:
        """Add the CPUs' reserves to each LRU hash, which would otherwise evict entries early."""
        library = self._library
        handle = None
        while handle := library.bpf_object__next_map(self._object, handle):
            if library.bpf_map__type(handle) == _LRU_HASH:
                size = library.bpf_map__max_entries(handle) + _LRU_RESERVE * _possible_cpus()
                _check(library.bpf_map__set_max_entries(handle, size), "resize a BPF map")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def close(self) -> None:
        self._library.bpf_object__close(self._object)
        self._object = None

    def program(self, name: str) -> int:
        """Return the file descriptor of a BPF program."""
        handle = self._library.bpf_object__find_program_by_name(self._object, name.encode())
        return _check(self._library.bpf_program__fd(handle), f"find the program {name}")

    def program_id(self, name: str) -> int:
        """Return the kernel's id for a BPF program."""
        program_id, _ = _program_info(self.program(name))
        return program_id

    def bind(self, program: str, name: str) -> None:
        """Bind a map to a program that may not use it, so that :func:`maps_of` finds it."""
        result = self._library.bpf_prog_bind_map(self.program(program), self.map(name), None)
        _check(result, f"bind the map {name}")

    def map(self, name: str) -> int:
        """Return the file descriptor of a BPF map."""
        handle = self._library.bpf_object__find_map_by_name(self._object, name.encode())
        return _check(self._library.bpf_map__fd(handle), f"find the map {name}")


@contextlib.contextmanager
def maps_of(program_id: int | None) -> Iterator[dict[str, int]]:
    """Yield the descriptors of a program's maps by name, or {} if it is not loaded."""
    library = _load()
    maps = {}
    with _opened(program_id) as program, contextlib.ExitStack() as stack:
        if program is not None:
            _, map_ids = _program_info(program)
            for map_id in map_ids:
                descriptor = _check(library.bpf_map_get_fd_by_id(map_id), "open a BPF map")
                stack.callback(os.close, descriptor)
                _, name = _MAP_INFO.unpack(_info(descriptor, bytes(_MAP_INFO.size)))
                maps[name.rstrip(b"\0").decode()] = descriptor
        yield maps


@contextlib.contextmanager
def _opened(program_id: int | None) -> Iterator[int | None]:
    """Yield a descriptor of a loaded program; None if it does not exist."""
    program = _load().bpf_prog_get_fd_by_id(program_id) if program_id else -1
    try:
        yield program if program >= 0 else None
    finally:
        if program >= 0:
            os.close(program)


def tcx_programs(index: int, hook: int) -> dict[str, int] | None:
    """Return the program ids on an interface's tcx hook by name, or None without tcx support."""
    ids = (c_uint32 * _MAX_TCX)()
    count = c_uint32(_MAX_TCX)
    flags = c_uint32()
    result = _load().bpf_prog_query(index, hook, 0, ctypes.byref(flags), ids, ctypes.byref(count))
    if result < 0:
        return {} if -result in {errno.ENOENT, errno.ENODEV} else None
    programs = {}
    for program_id in ids[: count.value]:
        with _opened(program_id) as program:
            if program is not None:
                (name,) = _PROGRAM_NAME.unpack(_info(program, bytes(_PROGRAM_NAME.size)))
                programs[name.rstrip(b"\0").decode()] = program_id
    return programs


def tcx_attach(index: int, hook: int, program: int, replaced_id: int | None) -> None:
    """Append a program to a tcx hook, or replace ``replaced_id`` with it.

    No BPF link is used, so it outlives this process.
    """
    with _opened(replaced_id) as old:
        options = _ATTACH_OPTIONS.pack(_ATTACH_OPTIONS.size, _REPLACE if old else 0, old or 0)
        _check(_load().bpf_prog_attach_opts(program, index, hook, options), "attach a BPF program")


def tcx_detach(index: int, hook: int, program_id: int) -> None:
    with _opened(program_id) as program:
        if program is not None:
            _check(_load().bpf_prog_detach2(program, index, hook), "detach a BPF program")


def id_of_map(descriptor: int) -> int:
    """Return the kernel's id for a BPF map."""
    map_id, _ = _MAP_INFO.unpack(_info(descriptor, bytes(_MAP_INFO.size)))
    return int(map_id)


def update(descriptor: int, key: bytes, value: bytes) -> None:
    _check(_load().bpf_map_update_elem(descriptor, key, value, 0), "change a BPF map")


def delete(descriptor: int, key: bytes) -> bool:
    """Delete an entry from a BPF map, and return whether it existed."""
    return not _load().bpf_map_delete_elem(descriptor, key)


def take(descriptor: int, size: int, value_size: int, limit: int) -> dict[bytes, bytes]:
    """Remove up to ``limit`` entries from a BPF map, and return them."""
    keys: list[bytes] = []
    key = ctypes.create_string_buffer(size)
    while len(keys) < limit:
        # Continuing after the previous key saves searching the map from its start.
        if _load().bpf_map_get_next_key(descriptor, keys[-1] if keys else None, key):
            break
        keys.append(key.raw)
    entries = {}
    for raw_key in dict.fromkeys(keys):
        value = lookup(descriptor, raw_key, value_size)
        if delete(descriptor, raw_key):
            entries[raw_key] = value
    return entries


def lookup(descriptor: int, key: bytes, size: int) -> bytes:
    """Return the value for ``key`` in a BPF map, or zero bytes if there is none."""
    value = ctypes.create_string_buffer(size)
    _load().bpf_map_lookup_elem(descriptor, key, value)
    return value.raw


def totals(descriptor: int, key: bytes, count: int) -> tuple[int, ...]:
    """Return the ``count`` 64-bit counters of a per-CPU map entry, summed over all CPUs."""
    cpus = _possible_cpus()
    numbers = struct.unpack(f"={count * cpus}Q", lookup(descriptor, key, 8 * count * cpus))
    return tuple(sum(numbers[i::count]) for i in range(count))


def _possible_cpus() -> int:
    return _check(_load().libbpf_num_possible_cpus(), "count the CPUs")


def _program_info(descriptor: int) -> tuple[int, list[int]]:
    """Return a program's id, and those of its maps."""
    ids = (c_uint32 * _MAX_MAPS)()
    request = _PROGRAM_INFO.pack(0, _MAX_MAPS, ctypes.addressof(ids))
    program_id, count, _ = _PROGRAM_INFO.unpack(_info(descriptor, request))
    return program_id, list(ids)[:count]


def _info(descriptor: int, request: bytes) -> bytes:
    info = ctypes.create_string_buffer(request, len(request))
    size = c_uint32(len(request))
    result = _load().bpf_obj_get_info_by_fd(descriptor, info, ctypes.byref(size))
    _check(result, "inspect a BPF object")
    return info.raw


def _check(result: int, action: str) -> int:
    if result < 0:
        raise HostError(f"cannot {action}: {os.strerror(-result)}")
    return result


@functools.cache
def _load() -> ctypes.CDLL:
    try:
        library = ctypes.CDLL(LIBRARY, use_errno=True)
    except OSError as error:
        raise FixableHostError(f"{LIBRARY} is missing", how_to_install(LIBRARY)) from error
    for name, (result, *arguments) in _SIGNATURES.items():
        function = getattr(library, name)
        function.restype = result
        function.argtypes = arguments
    library.libbpf_set_print(None)  # it would write into the daemon's log
    return library
