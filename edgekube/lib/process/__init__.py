"""Helpers for child processes and for the settings of the current process.

`programs` runs short-lived programs. `children` starts and stops long-lived ones, `restarts` keeps them
running, `liveness` detects hangs, and `on_demand` runs them only while they are in use. `expendable` and
`heavy_jobs` keep helper programs from harming pods. `single_heap` and `open_files` tune the current process,
and `sudo` finds the user who started it.
`namespaces` creates Linux namespaces, and `machine_memory` reads the size of the memory.
"""
