"""Control over the kernel's notifications to a data plane."""

from __future__ import annotations

from agent.dataplane.names import HOST_SCOPE
from agent.dataplane.reconciler import Reconciler
from agent.dataplane.watch.monitor import _ROUTER_FILTERS
from agent.linux.netlink import NETLINK_ROUTE
from agent.linux.rtnetlink import NEWLINK
from agent.linux.subscription import Clause, _compile, attach_filter, kind_is


def consume(reconciler: Reconciler) -> None:
    """Read the pending notifications without repairing the objects that they name."""
    reconciler.kernel.notifications()


def ignore_link_states(reconciler: Reconciler) -> None:
    """Drop the routers' notifications about changed links. All others still arrive."""
    clauses = [Clause(accept=False, fields=[kind_is(NEWLINK)]), *_ROUTER_FILTERS[NETLINK_ROUTE]]
    for subscription in reconciler.kernel.monitor._subscriptions.values():
        if subscription.scope != HOST_SCOPE and subscription.protocol == NETLINK_ROUTE:
            attach_filter(subscription.socket, _compile(clauses))


def consume_of_containers(reconciler: Reconciler) -> None:
    """Like :func:`consume`, for the notifications from inside containers."""
    reconciler.kernel.monitor.containers.read()
