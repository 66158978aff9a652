"""The ctypes binding of libnftables. Only the helper process imports it."""

from __future__ import annotations

import ctypes
import os
import socket

from . import messages

NAME = "libnftables.so.1"


class UnusableError(Exception):
    """The library does not behave like any version that this package knows."""


def load() -> ctypes.CDLL:
    """Load the library. Raises OSError if it is missing."""
    library = ctypes.CDLL(NAME)
    context = ctypes.c_void_p
    for function, result, arguments in (
        (library.nft_ctx_new, context, (ctypes.c_uint32,)),
        (library.nft_ctx_free, None, (context,)),
        (library.nft_ctx_output_set_flags, None, (context, ctypes.c_uint)),
        (library.nft_ctx_buffer_output, ctypes.c_int, (context,)),
        (library.nft_ctx_buffer_error, ctypes.c_int, (context,)),
        (library.nft_ctx_get_output_buffer, ctypes.c_char_p, (context,)),
        (library.nft_ctx_get_error_buffer, ctypes.c_char_p, (context,)),
        (library.nft_run_cmd_from_buffer, ctypes.c_int, (context, ctypes.c_char_p)),
    ):
        function.restype = result
        function.argtypes = arguments
    return library


class Context:
    """A libnftables context. It serves one call, so that no cache outlasts a call.

    Attributes:
        descriptor: the number of its netlink socket.

    Raises:
        UnusableError: the socket cannot be found.
    """

    def __init__(self, library: ctypes.CDLL) -> None:
        self._library = library
        # The library does not reveal its socket, but that gets the lowest free number.
        self.descriptor = os.dup(0)
        os.close(self.descriptor)
        self._context = library.nft_ctx_new(0)
        if not _is_netfilter_socket(self.descriptor):
            raise UnusableError("it did not open a netlink socket")
        library.nft_ctx_buffer_output(self._context)
        library.nft_ctx_buffer_error(self._context)

    def run(self, commands: bytes, flags: int) -> tuple[bool, bytes]:
        """Run commands with the given output flags. Return success, and the output or the error."""
        self._library.nft_ctx_output_set_flags(self._context, flags)
        if self._library.nft_run_cmd_from_buffer(self._context, commands):
            return False, self._library.nft_ctx_get_error_buffer(self._context) or b""
        return True, self._library.nft_ctx_get_output_buffer(self._context) or b""

    def close(self) -> None:
        self._library.nft_ctx_free(self._context)


def _is_netfilter_socket(descriptor: int) -> bool:
    try:
        sock = socket.socket(fileno=descriptor)
    except OSError:
        return False
    try:
        return sock.family == socket.AF_NETLINK and sock.proto == messages.NETLINK_NETFILTER
    finally:
        sock.detach()
