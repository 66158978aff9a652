"""Draws a history from a seed."""

from __future__ import annotations

import random
from collections.abc import Sequence

from conformance.container_histories import episodes
from conformance.container_histories.draft import Draft
from conformance.container_histories.model import (
    ENGINE,
    GROUP_SIZE,
    HOSTS,
    MANAGER,
    PRUNES,
    RESTARTS,
    SWARM,
    WORKER,
    Action,
    History,
    Step,
)

MAX_CONTAINERS = 4
"""Number of containers that outlast an episode, not counting Compose's."""


def generate(seed: int, events: Sequence[Step] = ()) -> History:
    """Return a history whose host-wide steps are ``events``, or else those of the seed's group."""
    events = events or _draw_events(seed // GROUP_SIZE)
    draft = Draft(seed)
    first = draft.create_network(is_plain=True)
    draft.create_network()
    for host in HOSTS:
        draft.run(host, first)
    chosen = draft.random.sample(episodes.EPISODES, len(events) + 2)
    # Most episodes come early, so that more events meet what they leave behind.
    rounds = [[episodes.run, *chosen[:3]], *([episode] for episode in chosen[3:])]
    for event, before in zip(events, rounds, strict=True):
        for episode in before:
            while len(draft.containers) > MAX_CONTAINERS:
                draft.remove(draft.pick(draft.containers))
            episode(draft)
            draft.observe()
        if event.action in PRUNES:
            _prune(draft, event)
        else:
            _restart(draft, event)
        draft.observe()
    for container in draft.containers + draft.composed:
        draft.restart(container)
    draft.observe()
    return History(seed, tuple(draft.steps))


def _draw_events(group: int) -> list[Step]:
    """Return each kind of prune and restart once. Groups take turns with hosts and sockets."""
    draw = random.Random(f"events {group}")
    events = [
        Step(action, HOSTS[(group + turn) % 2])
        for action, turn in zip(RESTARTS, (0, group // 2, 1), strict=True)
    ]
    first, second = draw.sample(PRUNES, 2)
    events.append(Step(first, WORKER, ENGINE))
    events.append(Step(second, *[(MANAGER, ENGINE), (MANAGER, SWARM), (WORKER, SWARM)][group % 3]))
    draw.shuffle(events)
    return events


def _restart(draft: Draft, event: Step) -> None:
    draft.steps.append(event)
    if event.action is Action.RESTART_DAEMON:
        return
    for container in draft.containers:
        if container.host == event.host and container.policy != "unless-stopped":
            container.is_running = container.policy == "always"


def _prune(draft: Draft, event: Step) -> None:
    """Prune a host on which an overlay has only stopped or restarting containers."""
    host, overlay = event.host, draft.pick(draft.overlays)
    other_host = WORKER if host == MANAGER else MANAGER
    stopped = [member for member in draft.members(overlay) if member.host == host]
    for container in stopped:
        draft.stop(container)
    episodes.keep_in_use(draft, overlay, other_host)
    # No container must lose a network that Docker would remove.
    for network in draft.networks_on(host):
        if network.host or host == MANAGER:
            episodes.keep_in_use(draft, network, network.host or other_host)
    if draft.chance(0.5):
        removes_overlays = (host, event.socket) == (MANAGER, SWARM)
        draft.networks.remove(draft.create_network("" if removes_overlays else host))
    if event.action is Action.SYSTEM_PRUNE:
        draft.containers = [
            kept for kept in draft.containers if kept.is_running or kept.host != host
        ]
    if event.action is Action.SYSTEM_PRUNE and draft.chance(0.25):
        crashing = draft.create(host, {overlay.name: draft.settings(overlay)}, crashes=True)
        draft.start(crashing)
        draft.command(Action.AWAIT_BACKOFF, crashing)
        draft.steps.append(event)
        draft.command(Action.END_CRASHES, crashing)
    else:
        draft.steps.append(event)
    draft.observe()
    for container in stopped:
        if container in draft.containers:
            draft.start(container)
