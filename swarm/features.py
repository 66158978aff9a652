"""The features that a node supports beyond Docker's.

Nodes report them in an engine label, which managers of any release store: ``fixed-addresses,multicast``. Docker engines
and release 0.1.0 report none. The names are part of the protocol and never change.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final

FEATURES_LABEL: Final = "overswarm.features"


class Feature(StrEnum):
    """A setting that some nodes may be unable to honour."""

    PUBLISH_ADDRESSES = "publish-addresses"
    FIXED_ADDRESSES = "fixed-addresses"
    TASK_NAMES = "task-names"
    MULTICAST = "multicast"
    FLOATING_ADDRESSES = "floating-addresses"
    GATEWAYS = "gateways"
    SCHEDULING = "scheduling"
    """Sticky slots, scheduled jobs, and updates of secrets and configs."""
    POLICY = "policy"
    MULTICAST_FLOWS = "multicast-flows"
    """Flows include the multicast and broadcast packets that a rule allows."""
    OUTBOUND_NAMES = "outbound-names"
    """Outbound rules may have host names."""
    EXEC = "exec"
    DEVICES = "devices"
    JOB_CONTROLS = "job-controls"
    """Sticky jobs, and schedules with a time limit, a pause or a name such as ``@daily``."""
    BOOLEANS = "booleans"
    """Labels may have ``yes``, ``True`` and the like in place of ``true``."""
    CLIENT_LISTS = "client-lists"


SUPPORTED: Final = ",".join(sorted(Feature))
"""The label of a node that runs this release."""
