"""The plugin that container runtimes execute. It forwards each request to the daemon.

The daemon installs this file with a short shell header (see :mod:`agent.engines.cni.files`). To
start quickly, it imports only built-in modules, which rules out ``json``.
"""

import _socket
import os
import sys
import time

SOCKET = "/run/swarm/cni.sock"
RESTART_TIMEOUT = 15
"""Seconds to keep retrying while the daemon restarts."""
TIMEOUT = 60
"""Seconds to wait for the daemon's response. Allocating an address can take 25 seconds."""
REFUSED = ".refused"
"""Suffix of the directory that records containers that could not be attached.

It is appended to the socket path. The directory has one file per container.
"""


def main() -> int:
    if sys.argv[1:] == ["info"]:
        sys.stdout.buffer.write(b'{"version": "1.0.0", "api_version": "1.0.0"}')
        return 0
    fields = [f"{name}={value}" for name, value in os.environ.items() if name.startswith("CNI_")]
    fields += [f"{number}={word}" for number, word in enumerate(sys.argv[1:], 1)]
    request = b"\0".join([*map(os.fsencode, fields), b"", sys.stdin.buffer.read()])
    is_status = os.environ.get("CNI_COMMAND") == "STATUS"
    deadline = time.monotonic() + (0 if is_status else RESTART_TIMEOUT)
    while True:
        try:
            answer = ask(request)
            break
        except OSError as error:
            if isinstance(error, PermissionError) or time.monotonic() >= deadline:
                text = f"the swarm daemon is not responding at {SOCKET}: {error.strerror or error}"
                # CNI's codes for "not available" and "try again later"; netavark reads only
                # "error".
                version, code = (b"1.1.0", 50) if is_status else (b"1.0.0", 11)
                form = b'1{"cniVersion": "%b", "code": %d, "msg": "%b", "error": "%b"}'
                answer = form % (version, code, text.encode(), text.encode())
                note_refusal(request)
                break
            time.sleep(0.1)
    exit_code, output = answer[:1], answer[1:]
    sys.stdout.buffer.write(output)
    return int(exit_code)


def note_refusal(request: bytes) -> None:
    """Record a failed attach, so that the daemon can later apply the restart policy."""
    if os.environ.get("CNI_COMMAND") == "ADD":
        name = os.environ.get("CNI_CONTAINERID", "")
    elif sys.argv[1:2] == ["setup"]:
        _, _, rest = request.partition(b'"container_id":')
        name = rest.lstrip(b' "')[:64].decode(errors="replace")
    else:
        return
    if len(name) != 64 or name.strip("0123456789abcdef"):
        return
    try:
        os.makedirs(SOCKET + REFUSED, 0o700, exist_ok=True)  # noqa: PTH103  # pathlib loads slowly
        os.close(os.open(f"{SOCKET}{REFUSED}/{name}", os.O_CREAT | os.O_WRONLY, 0o600))
    except OSError:
        pass


def ask(request: bytes) -> bytes:
    """Send a request to the daemon and return the response. Its first byte is the exit code."""
    connection = _socket.socket(_socket.AF_UNIX, _socket.SOCK_STREAM)
    connection.settimeout(TIMEOUT)
    try:
        connection.connect(SOCKET)
        connection.sendall(request)
        connection.shutdown(_socket.SHUT_WR)
        answer = b""
        while data := connection.recv(65536):
            answer += data
    finally:
        connection.close()
    if not answer:
        raise OSError(0, "it exited during the call")
    return answer


if __name__ == "__main__":
    sys.exit(main())
