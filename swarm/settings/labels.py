"""The table of all ``overswarm.*`` labels and options.

Managers validate keys and values with it, and
``python -m tests.support.label_manual`` writes ``docs/reference/labels.md`` from it. To add a
label, add a row. Checks against the rest of a spec belong to ``manager.cluster.service_spec``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Final, TypeAlias

from swarm import contract
from swarm.errors import InvalidArgumentError
from swarm.features import FEATURES_LABEL
from swarm.images.reference import DISCARD_LABEL, IMAGES_LABEL
from swarm.settings import (
    addressing,
    allowlists,
    balancing,
    compose,
    cron,
    devices,
    interfaces,
    kept_restrictions,
    network_options,
    policy,
    port_moves,
    shared_mounts,
)
from swarm.settings.label_values import boolean_of, parse_boolean, parse_time_limit
from swarm.settings.one_off import ONE_OFF_LABEL
from swarm.settings.routes import ROUTES_LABEL

PREFIX: Final = "overswarm."

Parser: TypeAlias = Callable[[str, str], object]
"""A function that validates a label's key and value, or raises InvalidArgumentError."""


class Place(Enum):
    """Where a label or option can be set, with a description and instructions for messages."""

    SERVICE = "a label of a service", "--label, or under deploy.labels in a stack file"
    CONTAINER = "a label of a standalone container", "--label"
    NETWORK = "a label of a network", "--label, or under the network's labels in a stack file"
    NETWORK_OPTION = "an option of a network", "--opt, or driver_opts in a stack file"
    FILE = "a label of a secret or config", "--label, or under its labels in a stack file"
    CLUSTER = "a label of the cluster", "'swarm update'"
    NODE = "a label of a node", "'swarm node update --label-add'"
    ENGINE = "an engine label of a node", ""
    VOLUME = "a label of a volume", ""
    TASK = "a label of a task", ""
    INDEX = "an index of a service, which Docker's API hides", ""
    ENDPOINT_OPTION = "an option of an endpoint", ""

    def __init__(self, noun: str, how: str) -> None:
        self.noun = noun
        self.how = how


class Change(Enum):
    """The effect of changing a label's value. The enum values are phrases for the documentation."""

    AT_ONCE = "applies at once"
    REPLACES_TASKS = "replaces the tasks that it affects"
    FIRST_REPLACES_TASKS = "applies at once; adding the label replaces the tasks"
    NEXT_RUN = "applies from the next run"
    NEXT_TASK = "applies to new tasks"
    NEXT_DEPLOYMENT = "applies from the next deployment"
    FIXED = "needs a new network"
    INTERNAL = "is made by Overswarm"


@dataclass(frozen=True, slots=True, kw_only=True)
class Label:
    """The definition of one ``overswarm.*`` setting, or of a family with a common key prefix.

    Attributes:
        suffix: the variable part of a family's keys, such as ``.SLOT``, in brackets if optional.
        values: the valid values, in Markdown.
        meaning: the setting's effect, in Markdown.
        is_setting: returns whether a key and value count as this setting. Others are refused in
            new input. Stored data: before 0.14, they were accepted, and they stay without effect.
        modes: the service modes in which the setting can be turned on, or empty for all modes.
        needs: the key of another label that this one depends on.
        for_scheduler: whether only the built-in scheduler honours the setting.
    """

    key: str
    suffix: str = ""
    places: tuple[Place, ...] = (Place.SERVICE,)
    parse: Parser = lambda _, value: value
    change: Change
    values: str = ""
    meaning: str
    is_setting: Callable[[str, str], bool] = lambda _key, _value: True
    modes: tuple[str, ...] = ()
    needs: str = ""
    for_scheduler: bool = False

    def matches(self, key: str) -> bool:
        if key == self.key:
            return not self.suffix.startswith(".")
        return bool(self.suffix) and key.startswith(f"{self.key}.")


def _alone(parse: Callable[[Mapping[str, str]], object]) -> Parser:
    """Adapt a parser of a whole label mapping so that it validates a single label."""
    return lambda key, value: parse({key: value})


def _balancing(key: str, values: str, meaning: str) -> Label:
    parse = _alone(balancing.parse)
    return Label(key=key, parse=parse, change=Change.AT_ONCE, values=values, meaning=meaning)


def _addressing(key: str, suffix: str, values: str, meaning: str) -> Label:
    return Label(
        key=key,
        suffix=suffix,
        parse=addressing.check_setting,
        is_setting=addressing.is_setting,
        change=Change.REPLACES_TASKS,
        values=values,
        meaning=meaning,
    )


def _option(key: str, values: str, meaning: str) -> Label:
    return Label(
        key=key,
        places=(Place.NETWORK_OPTION,),
        parse=_alone(network_options.parse_options),
        change=Change.FIXED,
        values=values,
        meaning=meaning,
    )


def _internal(key: str, meaning: str, *places: Place) -> Label:
    return Label(key=key, places=places, change=Change.INTERNAL, meaning=meaning)


LABELS: Final = (
    Label(
        key=contract.STICKY_LABEL,
        modes=("replicated", "replicated-job"),
        parse=parse_boolean,
        change=Change.AT_ONCE,
        values="boolean",
        meaning="keeps each slot on its node, as a local volume does; `false` lets it move",
        for_scheduler=True,
    ),
    Label(
        key=shared_mounts.SHARED_MOUNTS_LABEL,
        places=(Place.SERVICE, Place.CONTAINER),
        parse=shared_mounts.parse_targets,
        change=Change.AT_ONCE,
        values="`TARGET, ...`",
        meaning="the mounts that several writers may use, by their paths in the container",
    ),
    Label(
        key=contract.SCHEDULE_LABEL,
        modes=("replicated-job", "global-job"),
        parse=lambda _, value: cron.next_time(value, "UTC", 0),
        change=Change.NEXT_RUN,
        values="a cron expression, or a name such as `@daily`",
        meaning="runs a job at these times",
        for_scheduler=True,
    ),
    Label(
        key=contract.TIMEZONE_LABEL,
        parse=lambda _, value: cron.next_time("* * * * *", value, 0),
        change=Change.NEXT_RUN,
        values="a name such as `Europe/Paris`",
        meaning="the time zone of the schedule; UTC by default",
        needs=contract.SCHEDULE_LABEL,
        for_scheduler=True,
    ),
    Label(
        key=contract.TIMEOUT_LABEL,
        parse=parse_time_limit,
        change=Change.AT_ONCE,
        values="a duration such as `1h30m`",
        meaning="stops and fails a run that takes longer",
        needs=contract.SCHEDULE_LABEL,
        for_scheduler=True,
    ),
    Label(
        key=contract.PAUSED_LABEL,
        parse=parse_boolean,
        change=Change.NEXT_RUN,
        values="boolean",
        meaning="skips the scheduled runs",
        needs=contract.SCHEDULE_LABEL,
        for_scheduler=True,
    ),
    Label(
        key=contract.SCHEDULER_LABEL,
        places=(Place.SERVICE, Place.CLUSTER),
        change=Change.AT_ONCE,
        values="any",
        meaning="leaves the tasks to an external scheduler",
    ),
    Label(
        key=devices.DEVICES,
        parse=_alone(devices.parse),
        change=Change.REPLACES_TASKS,
        values="`SOURCE[:TARGET][:PERMISSIONS], ...`",
        meaning="gives the tasks devices of their node",
    ),
    Label(
        key=devices.PRIVILEGED,
        parse=parse_boolean,
        change=Change.REPLACES_TASKS,
        values="boolean",
        meaning="runs privileged tasks on the nodes that allow them",
    ),
    Label(
        key=interfaces.NAMES,
        parse=interfaces.check_names,
        is_setting=interfaces.is_setting,
        change=Change.REPLACES_TASKS,
        values="`docker`, `default`",
        meaning="`docker` names all of a task's interfaces `ethN`, also `ingress0` and `gw0`",
    ),
    Label(
        key=compose.HEALTH,
        parse=compose.parse_health,
        is_setting=lambda key, value: compose.health_mode({key: value}) is not None,
        change=Change.NEXT_TASK,
        values="`patient`, `strict`",
        meaning="checks the health of new tasks early; `patient` lets them take any time to pass",
    ),
    Label(
        key=compose.PRIVATE_FILES,
        parse=parse_boolean,
        change=Change.NEXT_DEPLOYMENT,
        values="boolean",
        meaning="has `swarm deploy` keep the service's files as private as their sources",
    ),
    _balancing(balancing.AFFINITY, "`client`, `none`", "sends each client to the same task"),
    _balancing(balancing.PREFER, "`local`, `none`", "prefers tasks on the client's node"),
    _balancing(balancing.WEIGHT, f"1 to {balancing.MAX_WEIGHT}", "a task's share of connections"),
    _balancing(
        balancing.GRACE,
        f"0 to {balancing.MAX_GRACE}",
        "the drain period: seconds for which a stopping task keeps its connections",
    ),
    _addressing(
        addressing.PUBLISH,
        "[.PORT[/PROTOCOL]]",
        "`PREFIX, ...`",
        "publishes ports only on the nodes' addresses in these CIDR ranges",
    ),
    Label(
        key=allowlists.CLIENTS,
        suffix="[.PORT[/PROTOCOL]]",
        parse=allowlists.parse_label,
        is_setting=allowlists.is_setting,
        change=Change.AT_ONCE,
        values="`PREFIX, ...`, `none`, `any`",
        meaning="the clients that may use published ports",
    ),
    _addressing(addressing.VIP, "", "`ADDRESS, ...`", "the service's virtual addresses"),
    _addressing(addressing.ADDRESS, ".SLOT", "`ADDRESS, ...`", "the addresses of a slot's task"),
    _addressing(addressing.DISCOVERY, "", "`early`, `healthy`", "when tasks appear in DNS"),
    Label(
        key=addressing.FALLBACK,
        parse=parse_boolean,
        change=Change.AT_ONCE,
        values="boolean",
        meaning="lets containers reach the starting tasks by name while no task is healthy",
    ),
    _addressing(addressing.SRV, ".NAME[/PROTOCOL]", "a port", "the port in SRV records"),
    Label(
        key=policy.ALLOW,
        places=(Place.SERVICE, Place.CONTAINER),
        parse=lambda _, value: policy.parse_allow(value),
        change=Change.AT_ONCE,
        values="`PORTS from CLIENTS; ...`, `none`",
        meaning="who may connect, on a network with a policy",
    ),
    Label(
        key=policy.OUTBOUND,
        places=(Place.SERVICE, Place.CONTAINER),
        parse=lambda _, value: policy.parse_outbound(value),
        change=Change.FIRST_REPLACES_TASKS,
        values="`PORTS to DESTINATIONS; ...`, `none`",
        meaning="what may be reached outside the overlay networks",
    ),
    Label(
        key=policy.MODE,
        places=(Place.NETWORK,),
        parse=_alone(policy.check_network_labels),
        change=Change.AT_ONCE,
        values="`open`, `audit`, `enforce`",
        meaning="what happens to connections that no rule allows",
    ),
    Label(
        key=policy.ALLOW,
        suffix=".TARGET",
        places=(Place.NETWORK,),
        parse=_alone(policy.check_network_labels),
        change=Change.AT_ONCE,
        values="`PORTS from CLIENTS; ...`, `none`",
        meaning="who may connect to a standalone container or a CIDR range",
    ),
    _option(
        network_options.MULTICAST_OPTION,
        "`local`, `swarm`, `off`",
        "how far multicast and broadcast go",
    ),
    _option(
        network_options.RATE_OPTION,
        f"1 to {network_options.MAX_RATE}",
        "multicast and broadcast packets that a container may send per second",
    ),
    _option(
        network_options.FLOATING_OPTION,
        "`ADDRESS [on NAME], ...`",
        "addresses that move between containers",
    ),
    _option(
        network_options.ROUTES_OPTION,
        "`PREFIX via NAME, ...`",
        "routes CIDR ranges through a container",
    ),
    Label(
        key=contract.LAYER2_OPTION,
        places=(Place.NETWORK_OPTION,),
        parse=network_options.check_bridged,
        change=Change.FIXED,
        values="boolean",
        meaning="makes the network bridged: one Ethernet segment across all nodes",
    ),
    Label(
        key=contract.ENCRYPT_NETWORKS_LABEL,
        places=(Place.CLUSTER,),
        parse=parse_boolean,
        change=Change.AT_ONCE,
        values="boolean",
        meaning="encrypts new overlay networks unless they have the option `encrypted=false`",
    ),
    Label(
        key=contract.UPDATABLE_LABEL,
        places=(Place.FILE,),
        parse=parse_boolean,
        change=Change.AT_ONCE,
        values="boolean",
        meaning="lets the content change, by a rolling update of the services that use it",
    ),
    Label(
        key=DISCARD_LABEL,
        places=(Place.NODE,),
        parse=parse_boolean,
        change=Change.AT_ONCE,
        values="boolean",
        meaning="lets a demotion lose the only copy of an image; removed after the demotion",
    ),
    _internal(contract.AGENT_VERSION_LABEL, "the node's release", Place.ENGINE),
    _internal(FEATURES_LABEL, "the features that the node supports", Place.ENGINE),
    _internal(
        contract.ENGINE_LOST_LABEL,
        "the container engine has been down for the heartbeat timeout, 15 s by default",
        Place.ENGINE,
    ),
    _internal(contract.ENGINE_PROBLEM_LABEL, "why the container engine is down", Place.ENGINE),
    _internal(
        contract.UNSEEN_LABEL,
        "the node has not connected since a backup was restored",
        Place.ENGINE,
    ),
    _internal(
        contract.EXHAUSTED_KEY_LABEL,
        "an IPsec key that is running out of sequence numbers, and should be rotated early",
        Place.ENGINE,
    ),
    _internal(
        IMAGES_LABEL,
        "the architecture of the images that the node can fetch from the managers",
        Place.ENGINE,
    ),
    _internal(ROUTES_LABEL, "the subnets that the host uses", Place.ENGINE),
    _internal(devices.DEVICES, "the devices that the node offers", Place.ENGINE),
    _internal(devices.PRIVILEGED, "the node allows privileged tasks", Place.ENGINE),
    _internal(
        contract.AVAILABILITY_LABEL, "the node's availability before a migration", Place.NODE
    ),
    _internal(contract.FORMER_MANAGER_LABEL, "a manager that a migration demoted", Place.NODE),
    _internal(
        "overswarm.connectivity", "part of a connectivity test", Place.SERVICE, Place.NETWORK
    ),
    _internal(
        compose.CONTAINER_NAME, "the name of the service's containers under Compose", Place.SERVICE
    ),
    _internal(
        compose.DIRECTORY, "the project's directory on the server", Place.SERVICE, Place.FILE
    ),
    _internal(compose.FIRST_NODE, "the constraint for this node is temporary", Place.SERVICE),
    _internal(
        compose.PINNED_NODE, "`swarm deploy` has added the constraint for this node", Place.SERVICE
    ),
    _internal(
        compose.IGNORED_KEYS, "the Compose keys that the service runs without", Place.SERVICE
    ),
    _internal(compose.MAY_FINISH, "exit status 0 is a success, as under Compose", Place.SERVICE),
    _internal(
        "overswarm.job.literal-zero",
        "in this job, 0 completions or a concurrency of 0 means no tasks",
        Place.INDEX,
    ),
    _internal(
        "overswarm.network",
        "marks what the agent has created in an engine",
        Place.CONTAINER,
        Place.NETWORK,
    ),
    Label(
        key=port_moves.KEPT,
        suffix=".FAMILY.PORT:TARGET/PROTOCOL",
        change=Change.INTERNAL,
        meaning="the restriction of a port that a deployment or an update without labels removed",
    ),
    _internal(
        kept_restrictions.FROM_FILE, "which restrictions the deployed file has set", Place.SERVICE
    ),
    _internal(shared_mounts.GUARDED_LABEL, "the task's data has no older sharing", Place.CONTAINER),
    _internal("overswarm.anonymous-volumes", "the volumes that pass on", Place.CONTAINER),
    _internal("overswarm.image-id", "the image with which they pass on", Place.CONTAINER),
    _internal("overswarm.kept-files", "marks an image with a container's files", Place.CONTAINER),
    _internal("overswarm.adopted-volume", "the volume that a link stands for", Place.VOLUME),
    _internal(ONE_OFF_LABEL, "the service that `swarm service run` has copied", Place.SERVICE),
    _internal(contract.PULL_ONLY_LABEL, "the task only pulls the image for an update", Place.TASK),
    _internal(
        "overswarm.task", "the task whose addresses the endpoint gets", Place.ENDPOINT_OPTION
    ),
    _internal(contract.BLANK_OPTION, "undoes a refused connection", Place.ENDPOINT_OPTION),
    _internal(
        contract.KEPT_MAC_OPTION, "keeps the MAC address after a prune", Place.ENDPOINT_OPTION
    ),
    _internal(
        contract.DERIVED_MAC_OPTION,
        "keeps the MAC address after a migration",
        Place.ENDPOINT_OPTION,
    ),
)

SETTINGS: Final = tuple(label for label in LABELS if label.change is not Change.INTERNAL)
"""Definitions of the labels and options that users may set."""


def find(key: str, place: Place) -> Label | None:
    """Return the definition of a label key, or None if the key is not valid in ``place``."""
    if not key.startswith(PREFIX):
        return None
    for label in LABELS:
        if place in label.places and label.matches(key):
            return label
    return None


def invalid_values(labels: Mapping[str, str], place: Place) -> Iterator[tuple[str, str]]:
    """Yield the key and the error message of each setting that has an invalid value."""
    for key, value in sorted(labels.items()):
        label = find(key, place)
        if label and label.is_setting(key, value) and (not label.needs or label.needs in labels):
            try:
                label.parse(key, value)
            except InvalidArgumentError as error:
                yield key, str(error)


def mode_errors(labels: Mapping[str, str], mode: str) -> Iterator[str]:
    """Yield an error for each label that the service's mode, such as ``global_job``, rules out."""
    for label in SETTINGS:
        is_set = label.key in labels and boolean_of(labels, label.key) is not False
        if is_set and label.modes and mode.replace("_", "-") not in label.modes:
            yield f"label {label.key}: only {' and '.join(label.modes)} services can have it"


def check_values(
    labels: Mapping[str, str], place: Place, stored: Mapping[str, str] | None = None
) -> None:
    """Raise InvalidArgumentError for an invalid label value that is not already in ``stored``."""
    for key, error in invalid_values(labels, place):
        if stored is None or stored.get(key) != labels[key]:
            raise InvalidArgumentError(error)
