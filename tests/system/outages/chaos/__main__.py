"""Injects faults into a small cluster for about ten minutes, and then prints a report.

The faults include power cuts, killed processes, full disks, wrong clocks and a drain.

    make system-test SUITE=outages/chaos
    make system-test SUITE=outages/chaos FAULTS=power_cut SEED=7

The run fails if the cluster does not recover by itself, violates an invariant of checker.py, or logs a
traceback or an endless warning.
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

from tests.support.cluster_logs import KEPT_LOGS, check_running_lab
from tests.system.outages.chaos import workloads
from tests.system.outages.chaos.checker import INVARIANTS, violations
from tests.system.outages.chaos.faults import FAULTS
from tests.system.outages.chaos.fleet import NoRecovery, running_fleet, wait_until_none
from tests.system.outages.chaos.offline_faults import OFFLINE_FAULTS


def inject_faults(fleet, faults, rng):
    """Inject each fault and print its result. Return whether the cluster always recovered."""
    try:
        fleet.recover()
        for fault in faults:
            print(f"{fault.__name__.replace('_', ' '):38}", end="", flush=True)
            remark = fault(fleet, rng)
            fault_ended_at = time.monotonic()
            fleet.recover()
            print(f"recovered in {time.monotonic() - fault_ended_at:3.0f} s  {remark or ''}", flush=True)
    except NoRecovery as error:
        print(f"NOT RECOVERED: {error}", flush=True)
        return False
    # Garbage collection is asynchronous, so wait for it before the final check.
    with suppress(NoRecovery):
        wait_until_none(lambda: violations(fleet.evidence()))
    return True


def report(evidence):
    """Print the event counts and the result of each invariant. Return whether all of them hold."""
    counts = Counter(entry.event for entry in evidence.ledger)
    violated = violations(evidence)
    print("\nledger:", ", ".join(f"{count} {event}" for event, count in sorted(counts.items())))
    for invariant in INVARIANTS:
        print(
            "VIOLATED" if invariant in violated else "ok      ",
            "\n         ".join([invariant, *violated.get(invariant, [])[:10]]),
        )
    return not violated


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--boards", type=int, default=3)
    parser.add_argument("--seed", type=int, default=random.randrange(1000))
    parser.add_argument(
        "--only", nargs="+", default=[""], help="run only the faults whose names contain one of these words"
    )
    parser.add_argument(
        "--edge", action="store_true", help="run the long faults of offline_faults.py instead"
    )
    options = parser.parse_args()
    faults = [
        fault
        for fault in (OFFLINE_FAULTS if options.edge else FAULTS)
        if any(word in fault.__name__ for word in options.only)
    ]
    if options.edge:
        # These faults count container restarts. Relax the probes so that they do not fail just because the
        # host is busy booting other machines.
        for probe in workloads.PROBES.values():
            probe.update(periodSeconds=10, timeoutSeconds=30)
    folder = Path(tempfile.mkdtemp(prefix="day-"))
    print(f"running a server and {options.boards} nodes in {folder} with seed {options.seed}", flush=True)
    with running_fleet(folder, boards=options.boards) as fleet:
        recovered = inject_faults(fleet, faults, random.Random(options.seed))
        evidence = fleet.evidence()
        (folder / "objects.json").write_text(json.dumps(evidence.objects))
        is_quiet = check_running_lab(folder / "lab", KEPT_LOGS / "chaos")
    if not (report(evidence) and recovered and is_quiet):
        return f"the run failed; its logs, ledger and objects are in {folder}"
    shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
