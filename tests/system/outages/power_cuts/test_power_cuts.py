"""Cuts the power of simulated machines at random moments, and loses their unsynced data each time.

    make system-test SUITE=outages/power_cuts
    make system-test SUITE=outages/power_cuts CUTS=20 SEED=7 FAULTS=pull,import

The rounds go through the activities of activities.py in turn. Two thirds of the cuts are aimed at the
activity itself, and the others come shortly after it has ended. After each cut, every pod must run again with
intact image files and without a manual step, and no acknowledged write may be lost. SEED repeats the choices
of an earlier run, but not the timing of the machines.
"""

import os
import random
import shutil
import time
from collections import deque
from dataclasses import dataclass

import pytest

from edgekube.cli.output import print_table
from edgekube.install.local.up import UpError
from tests.support import cluster_logs
from tests.system.outages.chaos.fleet import NoRecovery, wait_until_none
from tests.system.outages.power_cuts.activities import ACTIVITIES
from tests.system.outages.power_cuts.cluster import RECOVERY_TIMEOUT_SECONDS, running_cluster

POLL_SECONDS = 0.002
MEAN_DELAY_SECONDS = 0.5
"""The mean time from the end of an activity to a cut that comes after it."""
MAX_FAILURES = 5


@dataclass(kw_only=True)
class Cut:
    """The record of one round."""

    activity: str
    machines: tuple[str, ...]
    moment: str = ""
    """Whether the power failed "during" or "after" the activity, or "" if the round failed earlier."""
    recovery_seconds: float = 0.0
    failure: str = ""


def wait_for_moment(activity, durations, rng):
    """Wait until the power should fail.

    `durations` holds the latest duration of each activity in seconds. An activity's first cut comes after its
    end, which measures the duration.
    """
    started_at = time.monotonic()
    is_aimed_at_activity = rng.random() < 2 / 3
    fraction = rng.random()
    delay_seconds = rng.expovariate(1 / MEAN_DELAY_SECONDS)
    if is_aimed_at_activity and activity.name in durations:
        time.sleep(fraction * durations[activity.name])
        return
    wait_until_none(
        lambda: "" if activity.has_ended() else "the activity did not end",
        seconds=RECOVERY_TIMEOUT_SECONDS,
        interval=POLL_SECONDS,
    )
    durations[activity.name] = time.monotonic() - started_at
    time.sleep(delay_seconds)


def run_round(activity, durations, rng):
    """Start an activity, cut the power, check the recovery, and return the record of the round."""
    cluster = activity.cluster
    cut = Cut(activity=activity.name, machines=rng.choice(activity.machine_choices))
    try:
        activity.start()
        wait_for_moment(activity, durations, rng)
        cut.moment = "after" if activity.has_ended() else "during"
        cluster.cut_power(*cut.machines)
        activity.after_cut()
        powered_at = time.monotonic()
        cluster.lab.start(cut.machines)
        cluster.wait_for_api()
        activity.after_boot()
        cluster.check()
        cut.recovery_seconds = time.monotonic() - powered_at
        activity.clean_up()
    except (NoRecovery, UpError) as error:
        cut.failure = f"{error} (the logs and disks are in {cluster.folder})"
    return cut


def print_summary(cuts):
    rows = []
    for name in dict.fromkeys(cut.activity for cut in cuts):
        own = [cut for cut in cuts if cut.activity == name]
        moments = [cut.moment for cut in own]
        failures = sum(bool(cut.failure) for cut in own)
        slowest = f"{max(cut.recovery_seconds for cut in own):.1f} s"
        rows.append([name, len(own), moments.count("during"), moments.count("after"), failures, slowest])
    header = ["ACTIVITY", "CUTS", "DURING", "AFTER", "FAILED", "SLOWEST RECOVERY"]
    print_table(header, [list(map(str, row)) for row in rows])


@pytest.mark.timeout(0)
def test_pods_and_acknowledged_writes_survive_power_cuts_at_random_moments(tmp_path_factory):
    seed = int(os.environ.get("SEED") or random.SystemRandom().randrange(10_000))
    words = os.environ.get("FAULTS", "").split(",")
    kinds = [kind for kind in ACTIVITIES if any(word in kind.name for word in words)]
    remaining = deque(kinds[number % len(kinds)] for number in range(int(os.environ.get("CUTS", "200"))))
    print(f"\n{len(remaining)} power cuts with SEED={seed}", flush=True)
    rng = random.Random(seed)
    cuts = []
    durations = {}
    write_count = 0
    started_at = time.monotonic()
    # After a failure, the remaining rounds use a new cluster.
    for _ in range(MAX_FAILURES):
        folder = tmp_path_factory.mktemp("cuts")
        with running_cluster(folder, rng) as cluster:
            while remaining:
                cut = run_round(remaining.popleft()(cluster, rng), durations, rng)
                cuts.append(cut)
                result = (
                    f"FAILED: {cut.failure}" if cut.failure else f"recovered in {cut.recovery_seconds:.1f} s"
                )
                print(
                    f"{len(cuts):3} {cut.moment:6} {cut.activity:9} {'+'.join(cut.machines):19} {result}",
                    flush=True,
                )
                if cut.failure:
                    break
        write_count += len(cluster.acknowledged_writes)
        if not cuts[-1].failure:
            cluster_logs.CHECK.collect()
            shutil.rmtree(folder)
        if not remaining:
            break
    print_summary(cuts)
    print(f"{len(cuts)} cuts and {write_count} acknowledged writes in {time.monotonic() - started_at:.0f} s")
    assert [cut for cut in cuts if cut.failure] == []
