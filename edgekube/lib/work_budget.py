"""A limit on the work that one untrusted input may cause, such as a CEL expression or a regular expression.

The code that does the work charges the budget as it runs. An estimate that is computed beforehand reads
another form of the input than the one that runs, and an attacker can exploit any difference between the two.
"""

import time

from edgekube.lib.errors import EdgekubeError

BYTES_PER_STEP = 64
"""Reading or allocating this many bytes costs one step."""
CLOCK_STEPS = 256
"""The CPU clock is read once per this many steps."""


class BudgetExceeded(EdgekubeError):
    """The work needs more steps, CPU time or memory than its budget allows."""


class WorkBudget:
    """Limits the steps, the CPU time and the memory of a computation.

    A step is a small operation that takes about a microsecond. CPU time counts inside `with budget:`, so
    several computations can share a budget, one after another and in different threads. The methods raise
    BudgetExceeded. After that, the budget stays exhausted.

    Attributes:
        steps: The remaining steps.
        seconds: The remaining CPU time.
        memory_bytes: The remaining memory. A caller may raise it again when it has released memory.
    """

    __slots__ = ("_checked_at", "_next_check", "memory_bytes", "seconds", "steps")

    def __init__(self, steps: int = 2_000_000, *, seconds: float = 2.0, memory_bytes: int = 32 << 20) -> None:
        self.steps = steps
        self.seconds = seconds
        self.memory_bytes = memory_bytes
        self._checked_at = time.thread_time()
        self._next_check = max(steps - CLOCK_STEPS, 0)

    def __enter__(self) -> None:
        self._checked_at = time.thread_time()

    def __exit__(self, *_: object) -> None:
        self.seconds -= time.thread_time() - self._checked_at

    @property
    def is_exhausted(self) -> bool:
        """Whether no further work is allowed."""
        return self.steps <= 0 or self.seconds <= 0

    def spend(self, steps: int = 1) -> None:
        """Charge steps, and check the CPU time if enough steps have passed since the last check."""
        self.steps -= steps
        if self.steps <= self._next_check:
            self.require(steps=1)
            self.check_time()

    def check_time(self) -> None:
        """Check the CPU time now. Call this after an operation whose duration is not known."""
        now = time.thread_time()
        self.seconds -= now - self._checked_at
        self._checked_at = now
        self._next_check = max(self.steps - CLOCK_STEPS, 0)
        if self.seconds <= 0:
            raise self._exceeded("CPU time")

    def require(self, *, steps: int = 0, memory_bytes: int = 0) -> None:
        """Check that the worst case of an operation that cannot be interrupted fits, without charging it."""
        if steps > self.steps:
            raise self._exceeded("computation")
        if memory_bytes > self.memory_bytes:
            raise self._exceeded("memory")

    def allocate(self, memory_bytes: int) -> None:
        """Charge memory, and the steps that it takes to fill it."""
        self.require(memory_bytes=memory_bytes)
        self.memory_bytes -= memory_bytes
        self.spend(memory_bytes // BYTES_PER_STEP)

    def _exceeded(self, resource: str) -> BudgetExceeded:
        self.steps = 0
        return BudgetExceeded(f"it needs too much {resource}")
