"""Starts the simulation in a process whose clocks and random numbers it controls."""

import os
import sys
from importlib import import_module

from tests.support.simulation import determinism

if __name__ == "__main__":
    determinism.take_over_process()
    # Modules bind functions such as `time.time` when they are imported, so this import must come second.
    status = import_module("tests.support.simulation.search").main()
    sys.stdout.flush()
    # A normal exit would finalize the tasks that a run leaves behind, outside their event loop.
    os._exit(status)
