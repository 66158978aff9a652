"""Accepts TCP connections and sends UDP datagrams back: the program in the containers of ``swarm connectivity``.

Its text is the argument of ``python3 -c`` there, so it needs nothing but Python's standard library.
"""

import socket
import threading

PORT = 7007


def accept_connections() -> None:
    with socket.create_server(("", PORT), backlog=1000) as listener:
        while True:
            connection, _ = listener.accept()
            connection.close()


def echo_datagrams() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind(("", PORT))
        while True:
            data, sender = sock.recvfrom(65_535)
            sock.sendto(data, sender)


if __name__ == "__main__":
    threading.Thread(target=echo_datagrams, daemon=True).start()
    accept_connections()
