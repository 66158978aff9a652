"""A service's history, and what users see after each of its steps."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum, auto


class Program(StrEnum):
    SERVES = auto()
    WORKS = auto()
    """Keeps running without listening on a port."""
    STARTS_SLOWLY = auto()
    LISTENS_LATE = auto()
    """Passes its health check six seconds before it listens."""
    CRASHES_LATE = auto()
    """Listens only after Docker's monitoring period, and crashes three seconds later."""
    FINISHES = auto()
    """Succeeds after two seconds."""
    EXITS = auto()
    """Succeeds at once."""
    CRASHES = auto()
    UNHEALTHY = auto()
    NEEDS_DATABASE = auto()
    """Crashes until the step ``REPAIR``, and serves after it."""


class Image(StrEnum):
    EVERYWHERE = auto()
    MANAGER_ONLY = auto()
    ABSENT = auto()
    LATE = auto()
    """Absent until the step ``REPAIR``."""


class Action(StrEnum):
    CREATE = auto()
    RELEASE = auto()
    FORCE = auto()
    UNCHANGED = auto()
    DEPLOY_OTHER = auto()
    """Deploys the service's stack, and changes only another service of it."""
    SCALE = auto()
    ROLLBACK = auto()
    REPAIR = auto()
    DRAIN = auto()
    ACTIVATE = auto()


LASTING = (Program.SERVES, Program.WORKS, Program.STARTS_SLOWLY, Program.LISTENS_LATE)
NO_NODE = "node.labels.absent==true"
CONSTRAINTS = ("node.role==manager", "node.role==worker", NO_NODE)


@dataclass(frozen=True)
class Version:
    number: int
    program: Program
    image: Image = Image.EVERYWHERE
    constraint: str = ""

    @property
    def can_start(self) -> bool:
        """Whether the version has a node, and its image is on all nodes from the beginning."""
        return self.image is Image.EVERYWHERE and self.constraint != NO_NODE


@dataclass(frozen=True)
class Step:
    action: Action
    version: Version | None = None
    replicas: int | None = None
    interrupts: Version | None = None
    """A version whose update has just begun when the action takes place."""


@dataclass(frozen=True, kw_only=True)
class Settings:
    """The settings that a service keeps throughout its history. Times are in seconds."""

    mode: str = "replicated"
    restart: str = "any"
    restart_delay: int = 5
    max_attempts: int = 0
    order: str = "stop-first"
    failure_action: str = "pause"
    failure_ratio: float = 0
    parallelism: int = 1
    delay: int = 0
    monitor: int = 8
    health_check: bool = False
    port: str = ""
    """The mode of the published port, if there is one."""
    overlay: bool = True

    @property
    def is_job(self) -> bool:
        return self.mode.endswith("-job")


@dataclass(frozen=True)
class History:
    seed: int
    settings: Settings
    steps: tuple[Step, ...]

    @property
    def versions(self) -> dict[int, Version]:
        versions = [version for step in self.steps for version in (step.interrupts, step.version)]
        return {version.number: version for version in versions if version}

    def is_sound(self, number: int) -> bool:
        """Return whether a version can start, and has the same program as the first one."""
        version = self.versions[number]
        return version.can_start and version.program is self.versions[0].program

    @property
    def drains(self) -> bool:
        return any(step.action is Action.DRAIN for step in self.steps)


@dataclass(frozen=True, kw_only=True)
class Task:
    id: str
    slot: str
    """The slot's number, or the node's role in a global service."""
    node: str
    """The node's role. It is empty while the task has no node."""
    version: int
    state: str
    desired: str
    error: str = ""

    @property
    def has_ended(self) -> bool:
        """Whether the task has ended by itself."""
        return self.state in {"complete", "failed", "rejected"}


@dataclass(frozen=True, kw_only=True)
class Observation:
    """A service's settled state after a step, and what has happened on the way to it."""

    version: int
    """The version in the service's spec."""
    replicas: int | None = None
    serving: list[int]
    """The version of each container that runs a working program, according to the engines."""
    lowest: int = 0
    """The lowest number of containers that served at any moment of the step."""
    starts: list[int] = field(default_factory=list)
    """The version of each program that started during the step."""
    runs: list[int] = field(default_factory=list)
    """The version of each program that reached its successful end during the step."""
    state: str = ""
    """The state of the update."""
    message: str = ""
    command: str = ""
    """Whether the command "succeeds", "fails", "hangs" or "is refused". Empty without a command."""
    is_settled: bool = True
    seconds: float = 0
    """The duration of the step."""
    tasks: list[Task] = field(default_factory=list)
    """The tasks that were alive at some time during the step, oldest first."""
    breakdown: str = ""
    """The error that has ended the run in this step. If there is one, nothing was observed."""


Run = list[Observation]
"""An observation for each step of a history, up to the one in which it breaks off."""
