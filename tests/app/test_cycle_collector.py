"""Full collections, counted in a process of their own."""

import subprocess
import sys

PROGRAM = """
import gc
from edgekube.app.cycle_collector import OLD, YOUNG, configure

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
