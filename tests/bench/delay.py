"""A TCP relay that adds a round trip, because not every kernel has netem.

``python delay.py PORT TARGET TARGET_PORT SECONDS`` listens on loopback, prints a line, and relays
until its standard input is closed. It does not limit the bandwidth, and has no slow start.
"""

import asyncio
import contextlib
import sys


async def _carry(reader, writer, delay):
    """Copy one direction of a connection, with each piece late by ``delay`` seconds."""
    clock = asyncio.get_running_loop().time
    pieces = asyncio.Queue()

    async def receive():
        with contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                pieces.put_nowait((clock() + delay, data))
        pieces.put_nowait((clock() + delay, b""))

    receiving = asyncio.create_task(receive())
    with contextlib.suppress(OSError):
        while True:
            due, data = await pieces.get()
            await asyncio.sleep(due - clock())
            if not data:
                break
            writer.write(data)
        writer.write_eof()
    await receiving


async def _serve(port, target, target_port, round_trip):
    async def relay(from_client, to_client):
        await asyncio.sleep(round_trip)  # TCP's handshake
        from_server, to_server = await asyncio.open_connection(target, target_port)
        with contextlib.closing(to_client), contextlib.closing(to_server):
            await asyncio.gather(
                _carry(from_client, to_server, round_trip / 2),
                _carry(from_server, to_client, round_trip / 2),
            )

    await asyncio.start_server(relay, "127.0.0.1", port)
    print("listening", flush=True)  # noqa: T201
    await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(_serve(int(sys.argv[1]), sys.argv[2], int(sys.argv[3]), float(sys.argv[4])))
