"""Makes each side job of a daemon fail once, at the moment when a file appears."""

import asyncio
import pkgutil
from pathlib import Path

from agent.lifecycle.supervision import first_of

FUNCTIONS = {
    "flows": "agent.flows.recorder.FlowRecorder.run",
    "metrics": "agent.metrics.Metrics.run",
    "diagnostics": "agent.api.leader_requests._listen",
    "service logs": "agent.tasks.runner.publish_logs",
    "service exec": "agent.tasks.runner.serve_commands",
    "path measurements": "agent.dataplane.paths.Paths.run",
    "liveness probes": "agent.dataplane.liveness.Liveness._probe",
    "NAT check": "agent.member.nat.NatCheck.run",
    "second addresses": "agent.member.second_addresses.SecondAddresses._search",
    "engine description": "agent.member.engine.EngineWatcher._poll",
    "device discovery": "agent.tasks.devices.DeviceWatcher.run",
    "gossip seeds": "agent.member.gossiping.Gossiping._save_members",
    "image cleanup": "agent.images.fetcher.ImageFetcher.run",
}


def install(directory):
    """Wrap the jobs. Each fails when ``fail`` exists, and creates its own file at its restart."""
    for job, path in FUNCTIONS.items():
        parent, _, name = path.rpartition(".")
        owner = pkgutil.resolve_name(parent)
        setattr(owner, name, _failing(job, getattr(owner, name), Path(directory)))


def _failing(job, original, directory):
    trigger = directory / "fail"

    async def triggered():
        while not trigger.exists():  # noqa: ASYNC110
            await asyncio.sleep(0.1)

    async def run(*args):
        if trigger.exists():
            (directory / job).touch()
            return await original(*args)
        await first_of(original(*args), triggered())
        await triggered()  # A job that has nothing to do returns at once.
        raise KeyError(job)

    return run
