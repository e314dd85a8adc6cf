"""The long faults of `make system-test SUITE=offline`. After each, no container has restarted on a board that kept its power."""

import subprocess
import sys
import time
from collections import Counter
from contextlib import contextmanager

from tests.system.chaos import checker, unreliable_proxy
from tests.system.chaos.faults import BROKER, as_writes_are_answered, kill, seconds_until_missed
from tests.system.chaos.fleet import NoRecovery, wait_until_none


@contextmanager
def undisturbed(fleet, boards):
    """Fail unless the lasting programs on these boards are the same processes afterwards."""
    before = [
        each
        for board in boards
        for role in ("serve", "client", "operator")
        for each in board.processes(f"programs.py {role}")
    ]
    yield len(before)
    if ended := [each for each in before if not each.is_running()]:
        raise NoRecovery(f"{len(ended)} of {len(before)} containers were restarted without need")


def ten_minutes_of_partition(fleet, dice):
    board = dice.choice(fleet.boards)
    with undisturbed(fleet, fleet.boards) as count:
        fleet.wait_for_entry("started", fleet.start_job(board))
        begun = time.monotonic()
        fleet.lab.link(board.name, "down")
        missed = seconds_until_missed(fleet, board, begun)
        time.sleep(begun + 600 - time.monotonic())
        copies = sum(
            each.event == "started" and not each.subject and each.time > begun
            for each in checker.read_ledger(fleet.ledger)
        )
        fleet.lab.link(board.name, "up")
        fleet.recover()
    return f"NotReady after {missed} s, {copies} copies came and went, 0 of {count} containers restarted"


def broker_killed_under_load(fleet, dice):
    with undisturbed(fleet, fleet.boards) as count:
        for _ in range(5):
            wait_until_none(lambda: "" if fleet.server.processes(BROKER) else "the broker is not back")
            fleet.wait_for_entry("started", fleet.start_job())
            for board in fleet.boards:
                fleet.start_job(board)
            as_writes_are_answered(fleet, dice, lambda: kill(fleet.server.processes(BROKER)))
        fleet.recover()
    return f"5 kills, 0 of {count} containers restarted"


def messages_dropped_doubled_reordered(fleet, dice):
    board = dice.choice(fleet.boards)
    lab = fleet.lab
    folders = (lab.server_paths.tls, board.disk / "agent/tls")
    command = lab.command(
        "master", [sys.executable, unreliable_proxy.__file__, *map(str, folders), str(dice.random())]
    )
    rule = f"ip saddr {lab.address(board.name)} tcp dport 8883 dnat to {lab.address('master')}:{unreliable_proxy.PORT}"
    with (
        undisturbed(fleet, fleet.boards) as count,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as proxy,
    ):
        lab.run(
            "master",
            ["nft", f"table ip detour {{ chain c {{ type nat hook prerouting priority -100; {rule}; }}; }}"],
        ).check_returncode()
        kill(fleet.server.processes(BROKER))
        for _ in range(12):
            fleet.start_job(board)
            time.sleep(5)
        fleet.recover()
        lab.run("master", ["nft", "delete table ip detour"])
        counts = proxy.communicate()[0].strip()
    if "dropped" not in counts:
        raise NoRecovery("the proxy was not in the way")
    return f"{counts}; 0 of {count} containers restarted"


def fifty_power_cuts(fleet, dice):
    """In rounds of five: the first as work begins, the others while the machines before come back."""
    cuts = Counter()
    for _ in range(10):
        board = dice.choice(fleet.boards)
        with undisturbed(fleet, [each for each in fleet.boards if each is not board]):
            fleet.start_job(board)
            for machine in dice.choices((fleet.server, board), k=5):
                time.sleep(dice.expovariate(1 / 5))
                if (
                    machine is fleet.server
                    and fleet.lab.run("master", ["ss", "-tlH", "sport", "8883"]).stdout
                ):
                    as_writes_are_answered(fleet, dice, lambda: fleet.cut_power(fleet.server))
                else:
                    fleet.cut_power(machine)
                machine.power_on()
                cuts[machine.name] += 1
            fleet.recover()
        print(cuts.total(), end=" ", flush=True)
    return f"{dict(cuts)}; no container restarted on another board"


EDGE_FAULTS = (
    broker_killed_under_load,
    messages_dropped_doubled_reordered,
    ten_minutes_of_partition,
    fifty_power_cuts,
)
