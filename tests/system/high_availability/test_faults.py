"""Injects faults into three servers, one at a time, while clients use the cluster.

The first pass through the kinds of faults targets the leader. The next pass targets the follower that serves
the node whose pod log is being followed, and so on. These environment variables control a run:

- ROUNDS is the number of faults, and SEED determines their timing.
- FAULTS is a comma-separated list of the kinds to inject.
- FAULT_SECONDS makes each fault last longer.
- WRITE_PAUSE=1.5 (seconds) slows down the five writers. Use it if the lab has less than one CPU core.
"""

import os
import random
import statistics
import time

import pytest

from tests.support.e2e.harness import running_lab
from tests.support.e2e.servers import ControlPlane
from tests.support.waiting import eventually
from tests.system.high_availability.faults import DISK_BYTES, FAULTS
from tests.system.high_availability.history import MAX_GAP_SECONDS, longest_gap, violations
from tests.system.high_availability.workload import Workload

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(0)]


@pytest.fixture
def control_plane(tmp_path):
    with running_lab(tmp_path, name="faults", servers=3, nodes=2, disk_bytes=DISK_BYTES) as cluster:
        control_plane = ControlPlane(cluster)
        control_plane.wait_healthy()
        control_plane.start_pods()
        yield control_plane


def ready_conditions(control_plane):
    conditions = [
        each
        for node in control_plane.call("", "/api/v1/nodes")["items"]
        for each in node["status"]["conditions"]
    ]
    return [(each["status"], each["lastTransitionTime"]) for each in conditions if each["type"] == "Ready"]


def follower_serving_node1(control_plane, leader):
    """Return the follower whose broker node1 uses, after moving node1 off the leader's broker."""
    if leader in control_plane.brokers_of("node1"):
        with FAULTS["broker-killed"](control_plane, leader):
            time.sleep(3)
        control_plane.wait_logs()
    return eventually(lambda: control_plane.brokers_of("node1"), "node1 has a broker")[0]


def count_elections(control_plane):
    return sum(control_plane.log(name).count("is now the leader") for name in control_plane.names)


def one_round(workload, kind, victim, seconds):
    """Inject one fault, wait for recovery, and print the measurements.

    Returns:
        The seconds until another server took the virtual IP from the victim (None if none did), and the
        number of times that the fault interrupted the log stream.
    """
    control_plane = workload.control_plane
    before = time.monotonic()
    leader = control_plane.leader()
    brokers = control_plane.brokers_of("node1")
    with FAULTS[kind](control_plane, victim):
        started_at = time.monotonic()
        time.sleep(seconds)
        elections = count_elections(control_plane)
        ended_at = time.monotonic()
    control_plane.wait_healthy()
    control_plane.wait_logs()
    leader_terms = workload.history.leader_terms["the virtual IP"]
    takeover = next(
        (
            each.started_at - started_at
            for each in leader_terms
            if victim == leader and each.started_at > started_at and each.holder != leader
        ),
        None,
    )
    breaks = sum(each > before for each in workload.log_breaks)
    paused = {
        client: longest_gap([before, *(each for each in times if each > before), time.monotonic()])[0]
        for client, times in workload.history.response_times.items()
    }
    print(
        f"{time.strftime('%T')} ({started_at:.0f}) {victim} {kind}, leader {leader}, "
        f"node1 at {'+'.join(brokers)}: takeover {f'{takeover:.1f} s' if takeover else 'none'}, "
        f"logs -f broke {breaks}x and paused {paused['logs -f']:.1f} s, "
        f"controllers {paused['controllers']:.1f} s, "
        f"any client {max(paused.values()):.1f} s; recovered after {time.monotonic() - started_at:.0f} s",
        flush=True,
    )
    # When a frozen Raft leader resumes, etcd sometimes revokes the leases of the healthy servers too (etcd's
    # issue 15247). The election that follows ends the stream once more. No other interruption is excused.
    was_elected_again = kind == "frozen" and count_elections(control_plane) > elections
    if was_elected_again and any(each > ended_at for each in workload.log_breaks):
        print("  one of these interruptions came with an election after the server had resumed")
        return takeover, breaks - 1
    return takeover, breaks


def test_three_server_cluster_stays_consistent_and_available_under_randomly_timed_faults(control_plane):
    seed = int(os.environ.get("SEED") or random.SystemRandom().randrange(1 << 30))
    rng = random.Random(seed)
    kinds = (os.environ.get("FAULTS") or ",".join(FAULTS)).split(",")
    print(f"\nSEED={seed}")
    rounds = []
    ready = ready_conditions(control_plane)
    with Workload(control_plane).running() as workload:
        for number in range(int(os.environ.get("ROUNDS", "10"))):
            time.sleep(rng.uniform(1, 3))
            pass_number = number // len(kinds)
            kind = kinds[number % len(kinds)]
            leader = control_plane.leader()
            victim = follower_serving_node1(control_plane, leader) if pass_number % 2 else leader
            # The fault lasts longer than clients may wait, so only a failover can make them succeed in time.
            rounds.append(
                (
                    kind,
                    *one_round(
                        workload,
                        kind,
                        victim,
                        float(os.environ.get("FAULT_SECONDS", MAX_GAP_SECONDS)) + rng.uniform(0.5, 3),
                    ),
                )
            )
    history = workload.history
    if takeovers := [seconds for kind, seconds, _ in rounds if seconds and kind != "stopped"]:
        print(
            f"{len(takeovers)} takeovers: p50 {statistics.median(takeovers):.1f} s, "
            f"p99 (the longest) {max(takeovers):.1f} s"
        )
    print(
        f"{len(history.revisions)} writes, {len(history.reads)} reads, "
        f"{sum(len(each.revisions) for each in history.watches)} "
        f"events in {len(history.watches)} watches, "
        f"{len(history.leader_terms['the operator'])} renewals of the operator's Lease"
    )
    for client, times in history.response_times.items():
        seconds, start = longest_gap(times)
        print(f"longest gap, {client}: {seconds:.1f} s")
        for at, server, error in workload.failures[client]:
            if start <= at <= start + seconds:
                print(f"  after {at - start:.1f} s, {server or 'the virtual IP'}: {error:.120}")
    assert history.increments and all(history.leader_terms.values()) and len(history.leader_terms) == 2
    assert not violations(history), "\n".join(violations(history))
    assert ready_conditions(control_plane) == ready
    assert control_plane.containers() == control_plane.first_containers
    assert [each for each in rounds if each[2] > 1] == []
    history.stored.remove(lost := rng.choice(history.created))
    assert violations(history) == [f"lost: {lost}"], (
        "the checker must detect a write that was removed from this history"
    )
