"""Helpers that list the processes of a lab and measure how long a change takes."""

import time

import psutil

from tests.support.waiting import eventually


def seconds_until(check, what, *, seconds=200):
    begun = time.monotonic()
    eventually(lambda: check() or time.sleep(0.2), what, seconds=seconds)
    print(f"\n{what}: {time.monotonic() - begun:.1f} s")
    return time.monotonic() - begun


def processes(lab, machine, words):
    children = psutil.Process(lab.machine(machine).handle.pid).children(recursive=True)
    return [
        each
        for each in psutil.process_iter(["cmdline"])
        if each in children and words in " ".join(each.info["cmdline"] or ())
    ]
