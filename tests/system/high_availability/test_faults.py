"""
Three masters fail in turn while clients work: ROUNDS faults, at instants drawn from SEED; FAULTS=a,b chooses kinds.

The first pass through the kinds hits the leader, the next a follower (that with the followed pod's board), and so on.
FAULT_SECONDS makes each last longer. The lab needs a core; with less, WRITE_PAUSE=1.5 (seconds) slows the five writers.
"""

import contextlib
import os
import random
import statistics
import time

import pytest

from tests.support.e2e.harness import running_lab
from tests.support.e2e.servers import Masters
from tests.support.waiting import eventually
from tests.system.high_availability.faults import FAULTS, small_disk
from tests.system.high_availability.history import LONGEST_SILENCE, silence, violations
from tests.system.high_availability.workload import Workload

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(0)]


@pytest.fixture
def masters(tmp_path):
    with contextlib.ExitStack() as stack:
        for name in ("master", "master2", "master3"):
            stack.enter_context(small_disk(tmp_path / name / "server"))
        made = Masters(stack.enter_context(running_lab(tmp_path, name="faults", masters=3, nodes=2)))
        made.wait_healthy()
        made.start_pods()
        yield made


def ready_conditions(masters):
    conditions = [
        each for node in masters.call("", "/api/v1/nodes")["items"] for each in node["status"]["conditions"]
    ]
    return [(each["status"], each["lastTransitionTime"]) for each in conditions if each["type"] == "Ready"]


def follower_with_board(masters, leader):
    """Return the follower whose broker node1 uses, after driving it from the leader's."""
    if leader in masters.brokers_of("node1"):
        with FAULTS["broker-killed"](masters, leader):
            time.sleep(3)
        masters.wait_logs()
    return eventually(lambda: masters.brokers_of("node1"), "node1 has a broker")[0]


def one_round(workload, kind, victim, seconds):
    """Return the seconds until another master had the virtual IP (None: it stayed), and how often the log broke."""
    masters = workload.masters
    before = time.monotonic()
    leader = masters.leader()
    brokers = masters.brokers_of("node1")
    with FAULTS[kind](masters, victim):
        began = time.monotonic()
        time.sleep(seconds)
    masters.wait_healthy()
    masters.wait_logs()
    reigns = workload.history.reigns["the virtual IP"]
    takeover = next(
        (each.began - began for each in reigns if each.began > began and each.who != leader), None
    )
    breaks = sum(each > before for each in workload.log_breaks)
    paused = {
        client: silence([before, *(each for each in times if each > before), time.monotonic()])[0]
        for client, times in workload.history.answers.items()
    }
    print(
        f"{time.strftime('%T')} ({began:.0f}) {victim} {kind}, {leader} led, board at {'+'.join(brokers)}: takeover {f'{takeover:.1f} s' if takeover else 'none'}, "
        f"logs -f broke {breaks}x and paused {paused['logs -f']:.1f} s, controllers {paused['controllers']:.1f} s, "
        f"any client {max(paused.values()):.1f} s; all well after {time.monotonic() - began:.0f} s",
        flush=True,
    )
    return takeover, breaks


def test_every_promise_is_kept(masters):
    seed = int(os.environ.get("SEED") or random.randrange(1 << 30))
    chance = random.Random(seed)
    kinds = (os.environ.get("FAULTS") or ",".join(FAULTS)).split(",")
    print(f"\nSEED={seed}")
    rounds = []
    ready = ready_conditions(masters)
    with Workload(masters).running() as workload:
        for number in range(int(os.environ.get("ROUNDS", "10"))):
            time.sleep(chance.uniform(1, 3))
            turn = number // len(kinds)
            kind = kinds[number % len(kinds)]
            leader = masters.leader()
            victim = follower_with_board(masters, leader) if turn % 2 else leader
            # Longer than clients may wait: none of them is saved by the fault's end.
            rounds.append(
                (
                    kind,
                    *one_round(
                        workload,
                        kind,
                        victim,
                        float(os.environ.get("FAULT_SECONDS", LONGEST_SILENCE)) + chance.uniform(0.5, 3),
                    ),
                )
            )
    history = workload.history
    if takeovers := [seconds for kind, seconds, _ in rounds if seconds and kind != "stopped"]:
        print(
            f"{len(takeovers)} takeovers: p50 {statistics.median(takeovers):.1f} s, p99 (the longest) {max(takeovers):.1f} s"
        )
    print(
        f"{len(history.revisions)} writes, {len(history.reads)} reads, {sum(len(each.revisions) for each in history.watches)} "
        f"events in {len(history.watches)} watches, {len(history.reigns['the operator'])} renewals of the operator's Lease"
    )
    for client, times in history.answers.items():
        print(f"longest silence, {client}: {silence(times)[0]:.1f} s")
    assert history.increments and all(history.reigns.values()) and len(history.reigns) == 2
    assert not violations(history), "\n".join(violations(history))
    assert [each for each in rounds if each[1] and each[1] > (2 if each[0] == "stopped" else 5)] == []
    assert ready_conditions(masters) == ready
    assert masters.containers() == masters.first_containers
    assert [each for each in rounds if each[2] > 1] == []
    assert [name for name in masters.names if "Traceback" in masters.log(name)] == []
    history.stored.remove(lost := chance.choice(history.created))
    assert violations(history) == [f"lost: {lost}"], "one that is planted in this very history is found"
