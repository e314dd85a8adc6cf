"""Helpers that list the processes of a lab and measure how long a change takes."""

import time

import psutil

from tests.support.waiting import eventually


def seconds_until(check, description, *, seconds=200):
    started_at = time.monotonic()
    eventually(lambda: check() or time.sleep(0.2), description, seconds=seconds)
    print(f"\n{description}: {time.monotonic() - started_at:.1f} s")
    return time.monotonic() - started_at


def processes(lab, machine, substring):
    children = psutil.Process(lab.machine(machine).handle.pid).children(recursive=True)
    return [
        each
        for each in psutil.process_iter(["cmdline"])
        if each in children and substring in " ".join(each.info["cmdline"] or ())
    ]
