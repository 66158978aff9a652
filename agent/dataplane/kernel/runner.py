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
    """The result of comparing the kernel with the wanted state and repairing it.

    Attributes:
        drift: number of operations that were necessary.
        gone: endpoints whose container has ended.
        failures: the error messages of failed repairs.
    """

    drift: int = 0
    gone: tuple[str, ...] = ()
    failures: tuple[str, ...] = ()

    def __add__(self, other: CheckResult) -> CheckResult:
        gone = self.gone + other.gone
        failures = self.failures + other.failures
        return CheckResult(drift=self.drift + other.drift, gone=gone, failures=failures)

    def problem(self, template: str) -> str:
        """Return ``template`` formatted with the first failure, or "" if there is none."""
        return template.format(self.failures[0]) if self.failures else ""


@dataclass(slots=True)
class PlanRunner:
    """Plans and executes the kernel operations that take a scope to its wanted state.

    Attributes:
        kernel: executes the plans.
        operations: number executed so far.
    """

    kernel: Kernel
    operations: int = 0

    def apply(
        self, scope: str, wanted: ScopeState, observed: ScopeState, *, create_first: bool = False
    ) -> None:
        """Change a scope from the observed to the wanted state, stopping at the first error."""
        self.execute(scope, plan(wanted, observed, create_first=create_first))

    def execute(self, scope: str, operations: Sequence[Operation]) -> None:
        """Execute operations in order, stopping at the first error."""
        if operations:
            self.kernel.apply(scope, operations)
        self.operations += len(operations)

    def change(
        self, scope: str, before: ScopeState, after: ScopeState, *, create_first: bool = False
    ) -> None:
        """Change a scope from one state to another. On error, roll back and re-raise."""
        try:
            self.apply(scope, after, before, create_first=create_first)
        except SwarmError as error:
            self.undo(error, lambda: self.apply(scope, before, after, create_first=create_first))
            raise

    def repair(
        self, scope: str, wanted: ScopeState, observed: ScopeState, *, create_first: bool = False
    ) -> CheckResult:
        """Bring a scope as close to the wanted state as possible, and collect the errors."""
        operations = plan(wanted, observed, create_first=create_first)
        failures: list[str] = []
        try:
            self.execute(scope, operations)
        except SwarmError:
            for operation in operations:  # operations are idempotent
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
