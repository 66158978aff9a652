"""A web application that stores numbered orders in PostgreSQL.

PUT /orders/NUMBER   stores an order, and answers once it is committed
GET /orders          lists the numbers
GET /health          succeeds even without the database, since a restart would not bring that back

Run as a program, it applies schema.sql to the database.
"""

import contextlib
import json
import logging
import os
import queue
import re
import socket
from pathlib import Path
from typing import Any
from wsgiref.types import StartResponse, WSGIEnvironment

import psycopg2

RELEASE = os.environ.get("RELEASE", "1")
PASSWORD = Path("/run/secrets/db_password").read_text().strip()
SCHEMA = Path(__file__).with_name("schema.sql").read_text()
MIGRATE_ON_CONNECT = os.environ.get("MIGRATE_ON_CONNECT") == "true"

log = logging.getLogger(__name__)
idle_connections: queue.LifoQueue[Any] = queue.LifoQueue()


def connect() -> Any:
    connection = psycopg2.connect(
        password=PASSWORD,
        connect_timeout=10,
        keepalives_idle=5,
        keepalives_interval=5,
        tcp_user_timeout=10_000,
    )
    connection.autocommit = True
    if MIGRATE_ON_CONNECT:
        migrate(connection)
    return connection


def migrate(connection: Any) -> None:
    """Apply the schema in one transaction. The lock makes concurrent callers take turns."""
    connection.cursor().execute(f"SELECT pg_advisory_xact_lock(1);\n{SCHEMA}")


def query(statement: str, *values: object) -> list[Any]:
    """Run a statement that is safe to repeat, and return the first column of its result."""

    def run(connection: Any) -> list[Any]:
        with connection.cursor() as cursor:
            cursor.execute(statement, values)
            column = [row[0] for row in cursor] if cursor.description else []
        idle_connections.put(connection)
        return column

    # An idle connection is dead if the database has restarted since its last use.
    with contextlib.suppress(queue.Empty, psycopg2.Error):
        return run(idle_connections.get_nowait())
    return run(connect())


def route(request: str) -> tuple[str, object]:
    replica = {"release": RELEASE, "replica": socket.gethostname()}
    if request == "GET /health":
        return "200 OK", replica
    if request == "GET /orders":
        return "200 OK", query("SELECT number FROM orders ORDER BY number")
    if order := re.fullmatch(r"PUT /orders/([0-9]{1,18})", request):
        query("INSERT INTO orders VALUES (%s) ON CONFLICT DO NOTHING", int(order[1]))
        return "200 OK", replica
    return "404 Not Found", {"error": "not found"}


def application(environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
    try:
        status, answer = route(f"{environ['REQUEST_METHOD']} {environ['PATH_INFO']}")
    except psycopg2.Error as error:
        log.warning("the database is unavailable: %s", error)
        status, answer = "503 Service Unavailable", {"error": "the database is unavailable"}
    body = f"{json.dumps(answer)}\n".encode()
    headers = {"Content-Type": "application/json", "Content-Length": str(len(body))}
    start_response(status, list(headers.items()))
    return [body]


if __name__ == "__main__":
    migrate(connect())
