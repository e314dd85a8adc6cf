"""
A bad day of a small fleet, in some ten minutes: power cuts, kills, full disks, wrong clocks, a drain; then a report.

    make system-test SUITE=chaos
    make system-test SUITE=chaos FAULTS=power_cut SEED=7

It fails when the fleet does not recover from a fault by itself, or when a promise of checker.py is broken.
"""

import argparse
import json
import random
import shutil
import sys
import tempfile
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

from tests.system.chaos import workloads
from tests.system.chaos.checker import PROMISES, violations
from tests.system.chaos.faults import FAULTS
from tests.system.chaos.fleet import NoRecovery, running_fleet, wait_until_none
from tests.system.chaos.offline_faults import EDGE_FAULTS


def live_through(fleet, faults, dice):
    """Print a line for each fault; tell whether the fleet recovered from all."""
    try:
        fleet.recover()
        for fault in faults:
            print(f"{fault.__name__.replace('_', ' '):38}", end="", flush=True)
            remark = fault(fleet, dice)
            over = time.monotonic()
            fleet.recover()
            print(f"recovered in {time.monotonic() - over:3.0f} s  {remark or ''}", flush=True)
    except NoRecovery as error:
        print(f"NOT RECOVERED: {error}", flush=True)
        return False
    # Garbage is collected in its own time.
    with suppress(NoRecovery):
        wait_until_none(lambda: violations(fleet.evidence()))
    return True


def report(evidence):
    """Print what happened and each promise; tell whether all are kept."""
    counts = Counter(entry.event for entry in evidence.ledger)
    broken = violations(evidence)
    print("\nledger:", ", ".join(f"{count} {event}" for event, count in sorted(counts.items())))
    for promise in PROMISES:
        print(
            "BROKEN" if promise in broken else "kept  ",
            "\n         ".join([promise, *broken.get(promise, [])[:10]]),
        )
    return not broken


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--boards", type=int, default=3)
    parser.add_argument("--seed", type=int, default=random.randrange(1000))
    parser.add_argument(
        "--only", nargs="+", default=[""], help="the faults whose names hold one of these words"
    )
    parser.add_argument("--edge", action="store_true", help="the long faults of offline_faults.py instead")
    options = parser.parse_args()
    faults = [
        fault
        for fault in (EDGE_FAULTS if options.edge else FAULTS)
        if any(word in fault.__name__ for word in options.only)
    ]
    if options.edge:
        # Restarts are counted: none may come from a machine that is busy booting others.
        for probe in workloads.PROBES.values():
            probe.update(periodSeconds=10, timeoutSeconds=30)
    folder = Path(tempfile.mkdtemp(prefix="day-"))
    print(f"a server and {options.boards} boards in {folder}, seed {options.seed}", flush=True)
    with running_fleet(folder, boards=options.boards) as fleet:
        recovered = live_through(fleet, faults, random.Random(options.seed))
        evidence = fleet.evidence()
        (folder / "objects.json").write_text(json.dumps(evidence.objects))
    if not (report(evidence) and recovered):
        return f"logs, ledger and objects are in {folder}"
    shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
