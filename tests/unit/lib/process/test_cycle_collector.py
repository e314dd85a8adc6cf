"""Full collections, counted in a process of their own."""

import subprocess
import sys

PROGRAM = """
import gc
from edgekube.lib.process.cycle_collector import OLD, YOUNG, configure

def full_collections(work):
    before = gc.get_stats()[2]["collections"]
    for _ in range(2 * OLD):
        work([[] for _ in range(3 * YOUNG)])
    return gc.get_stats()[2]["collections"] - before

heap = list(range(200_000))
configure()
print(full_collections(len), full_collections(lambda items: items.append(items)))
"""


def test_all_is_collected_when_garbage_piles_up_and_not_for_what_is_freed_anyway():
    freed, cycles = map(int, subprocess.check_output([sys.executable, "-c", PROGRAM]).split())
    assert freed == 0 < cycles


GROWING = """
import asyncio, gc, sys, time
from edgekube.lib.process import cycle_collector as policy

collections, kept = policy.configure(), []
policy.OLD, policy.YOUNG = 2, 100
gc.collect()
before, blocks = gc.get_stats()[2]["collections"], sys.getallocatedblocks()
while sys.getallocatedblocks() < 1.45 * blocks:
    kept.append([[] for _ in range(100)])
for worked in (policy.LOOK_SECONDS, 0, 0):
    collections.collect_when_idle(asyncio.SelectorEventLoop(), time.thread_time() - worked)
    print(gc.get_stats()[2]["collections"] - before)
"""


def test_a_heap_that_grows_is_walked_once_the_server_is_idle():
    assert subprocess.check_output([sys.executable, "-c", GROWING]).split() == [b"0", b"1", b"1"]
