"""Defines the long faults that `make system-test SUITE=outages/offline` injects.

Each fault also checks that no container restarted on a node that kept its power.
"""

import subprocess
import sys
import time
from collections import Counter
from contextlib import contextmanager

from tests.system.outages.chaos import checker, unreliable_proxy
from tests.system.outages.chaos.faults import BROKER, kill, run_during_writes, seconds_until_not_ready
from tests.system.outages.chaos.fleet import NoRecovery, wait_until_none


@contextmanager
def expect_no_restarts(fleet, boards):
    """Fail if a long-running container on these nodes restarts during the `with` block."""
    before = [
        each
        for board in boards
        for role in ("serve", "client", "operator")
        for each in board.processes(f"programs.py {role}")
    ]
    yield len(before)
    if ended := [each for each in before if not each.is_running()]:
        raise NoRecovery(f"{len(ended)} of {len(before)} containers were restarted unnecessarily")


def ten_minutes_of_partition(fleet, rng):
    board = rng.choice(fleet.boards)
    with expect_no_restarts(fleet, fleet.boards) as count:
        fleet.wait_for_entry("started", fleet.start_job(board))
        started_at = time.monotonic()
        fleet.lab.link(board.name, "down")
        detection_seconds = seconds_until_not_ready(fleet, board, started_at)
        time.sleep(started_at + 600 - time.monotonic())
        copies = sum(
            each.event == "started" and not each.subject and each.time > started_at
            for each in checker.read_ledger(fleet.ledger)
        )
        fleet.lab.link(board.name, "up")
        fleet.recover()
    return (
        f"NotReady after {detection_seconds} s, {copies} replacement pods started, 0 of {count} "
        "containers restarted"
    )


def broker_killed_under_load(fleet, rng):
    with expect_no_restarts(fleet, fleet.boards) as count:
        for _ in range(5):
            wait_until_none(lambda: "" if fleet.server.processes(BROKER) else "the broker has not restarted")
            fleet.wait_for_entry("started", fleet.start_job())
            for board in fleet.boards:
                fleet.start_job(board)
            run_during_writes(fleet, rng, lambda: kill(fleet.server.processes(BROKER)))
        fleet.recover()
    return f"5 kills, 0 of {count} containers restarted"


def messages_dropped_doubled_reordered(fleet, rng):
    board = rng.choice(fleet.boards)
    lab = fleet.lab
    folders = (lab.server_paths.tls, board.disk / "agent/tls")
    command = lab.command(
        "server1", [sys.executable, unreliable_proxy.__file__, *map(str, folders), str(rng.random())]
    )
    rule = (
        f"ip saddr {lab.address(board.name)} tcp dport 8883 dnat to "
        f"{lab.address('server1')}:{unreliable_proxy.PORT}"
    )
    with (
        expect_no_restarts(fleet, fleet.boards) as count,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as proxy,
    ):
        lab.run(
            "server1",
            ["nft", f"table ip detour {{ chain c {{ type nat hook prerouting priority -100; {rule}; }}; }}"],
        ).check_returncode()
        kill(fleet.server.processes(BROKER))
        for _ in range(12):
            fleet.start_job(board)
            time.sleep(5)
        fleet.recover()
        lab.run("server1", ["nft", "delete table ip detour"])
        counts = proxy.communicate()[0].strip()
    if "dropped" not in counts:
        raise NoRecovery("the proxy dropped no messages, so the traffic probably bypassed it")
    return f"{counts}; 0 of {count} containers restarted"


def fifty_power_cuts(fleet, rng):
    """Cut the power 50 times, in rounds of five.

    The first cut of a round comes as a Job starts. The others come while machines are still recovering.
    """
    cuts = Counter()
    for _ in range(10):
        board = rng.choice(fleet.boards)
        with expect_no_restarts(fleet, [each for each in fleet.boards if each is not board]):
            fleet.start_job(board)
            for machine in rng.choices((fleet.server, board), k=5):
                time.sleep(rng.expovariate(1 / 5))
                if (
                    machine is fleet.server
                    and fleet.lab.run("server1", ["ss", "-tlH", "sport", "8883"]).stdout
                ):
                    run_during_writes(fleet, rng, lambda: fleet.cut_power(fleet.server))
                else:
                    fleet.cut_power(machine)
                machine.power_on()
                cuts[machine.name] += 1
            fleet.recover()
        print(cuts.total(), end=" ", flush=True)
    return f"{dict(cuts)}; no container restarted on another node"


OFFLINE_FAULTS = (
    broker_killed_under_load,
    messages_dropped_doubled_reordered,
    ten_minutes_of_partition,
    fifty_power_cuts,
)
