"""Runs plans on the kernel, counts their operations, and undoes failed changes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from agent.dataplane.kernel.kernel import Kernel
from agent.dataplane.plan.objects import Operation, ScopeState
from agent.dataplane.plan.planner import plan
from swarm.errors import SwarmError


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckResult:
    """What a comparison with the kernel found.

    Attributes:
        drift: number of operations that were necessary.
        gone: endpoints whose container has ended.
        failures: what could not be repaired, as sentences.
    """

    drift: int = 0
    gone: tuple[str, ...] = ()
    failures: tuple[str, ...] = ()

    def __add__(self, other: CheckResult) -> CheckResult:
        gone, failures = self.gone + other.gone, self.failures + other.failures
        return CheckResult(drift=self.drift + other.drift, gone=gone, failures=failures)

    def problem(self, template: str) -> str:
        """Return the first failure in a sentence; empty if there is none."""
        return template.format(self.failures[0]) if self.failures else ""


@dataclass(slots=True)
class PlanRunner:
    """Runs plans.

    Attributes:
        kernel: executes the plans.
        operations: number executed so far.
    """

    kernel: Kernel
    operations: int = 0

    def apply(
        self, scope: str, wanted: ScopeState, observed: ScopeState, *, create_first: bool = False
    ) -> None:
        """Lead a scope from the observed to the wanted state, up to the first failure."""
        self.execute(scope, plan(wanted, observed, create_first=create_first))

    def execute(self, scope: str, operations: Sequence[Operation]) -> None:
        """Execute operations, up to the first failure."""
        if operations:
            self.kernel.apply(scope, operations)
        self.operations += len(operations)

    def change(
        self, scope: str, before: ScopeState, after: ScopeState, *, create_first: bool = False
    ) -> None:
        """Lead a scope from one state to another; if that fails, lead it back and raise the error."""
        try:
            self.apply(scope, after, before, create_first=create_first)
        except SwarmError as error:
            self.undo(error, lambda: self.apply(scope, before, after, create_first=create_first))
            raise

    def repair(
        self, scope: str, wanted: ScopeState, observed: ScopeState, *, create_first: bool = False
    ) -> CheckResult:
        """Lead a scope to the wanted state as far as possible."""
        operations = plan(wanted, observed, create_first=create_first)
        failures: list[str] = []
        try:
            self.execute(scope, operations)
        except SwarmError:
            for operation in operations:  # repeating those that succeeded changes nothing
                try:
                    self.execute(scope, (operation,))
                except SwarmError as error:
                    failures.append(str(error))
        return CheckResult(drift=len(operations), failures=tuple(failures))

    @staticmethod
    def undo(error: SwarmError, step: Callable[[], None]) -> bool:
        """Undo a failed change, and return whether that worked. If not, the error gets a note."""
        try:
            step()
        except SwarmError as second:
            error.add_note(f"and the change could not be undone: {second}")
            return False
        return True
