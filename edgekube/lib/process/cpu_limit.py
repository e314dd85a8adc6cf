"""Interrupts a computation that blocks the event loop for too long.

Use `WorkBudget` where the code can charge each step. This module is for many loops whose cost a user can
multiply. The interruption can come at any point, so the computation must not change shared state, log or
take a lock.
"""

import signal
import threading
import time
from collections.abc import Callable
from typing import TypeVar

from edgekube.lib.work_budget import BudgetExceeded

T = TypeVar("T")

RECHECK_SECONDS = 0.05
"""The interval of the timer after its first signal, which is early if other threads have used the CPU."""


class _Interruption(BaseException):
    """Ends the computation, even if it catches `Exception`."""


def call_with_cpu_limit(function: Callable[[], T], *, seconds: float) -> T:
    """Return the result of a function. Calls must not be nested.

    The limit applies only in the main thread, because Python runs signal handlers there.

    Raises:
        BudgetExceeded: The function has used more than `seconds` of CPU time.
    """
    if threading.current_thread() is not threading.main_thread():
        return function()
    deadline = time.thread_time() + seconds
    is_running = True

    def interrupt(_number: int, _frame: object) -> None:
        if is_running and time.thread_time() > deadline:
            raise _Interruption

    # The handler stays installed afterward, because a late signal would otherwise terminate the process.
    signal.signal(signal.SIGVTALRM, interrupt)
    try:
        try:
            signal.setitimer(signal.ITIMER_VIRTUAL, seconds, RECHECK_SECONDS)
            return function()
        finally:
            is_running = False
            signal.setitimer(signal.ITIMER_VIRTUAL, 0)
    except _Interruption:
        raise BudgetExceeded("it needs too much CPU time") from None
