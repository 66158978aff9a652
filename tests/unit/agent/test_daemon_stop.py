"""A requested stop succeeds even if a component fails on the way."""

import asyncio

import pytest
from structlog.testing import capture_logs

from agent import daemon
from swarm.errors import HostError


@pytest.mark.parametrize("error", [RuntimeError("closed"), OSError("closed"), HostError("closed")])
def test_an_error_during_a_requested_stop_is_only_logged(error):
    async def component(stop):
        try:
            stop()
            await asyncio.Event().wait()
        finally:
            raise error

    async def serve(_options, _withdrawal, stop, _before_stop):
        async with asyncio.TaskGroup() as group:
            group.create_task(component(stop))

    with capture_logs() as logs:
        asyncio.run(daemon._until_signalled(None, serve))
    assert "daemon.stop.error" in [entry["event"] for entry in logs]


def test_an_error_at_any_other_time_is_fatal():
    async def serve(*_):
        raise HostError("broken")

    with pytest.raises(HostError):
        asyncio.run(daemon._until_signalled(None, serve))
