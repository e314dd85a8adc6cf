"""Defines the faults of the chaos suite.

Each fault is a function that injects a failure and then removes its cause. It may return a remark for the
report.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import psutil

from tests.system.outages.chaos.fleet import NoRecovery, wait_until_none

DAY_SECONDS = 86400
SERVER = "main server"
AGENT = "main agent"
PODMAN = "system service"
BROKER = "mosquitto"
MAX_KILL_ATTEMPTS = 5


def try_kill(processes):
    """Kill the processes, and return whether any of them was still alive."""
    was_alive = False
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            was_alive |= process.status() != psutil.STATUS_ZOMBIE
            process.kill()
    return was_alive


def kill(processes):
    assert try_kill(processes), "the process to kill is not running"


def seconds_until_not_ready(fleet, board, since):
    """Wait until the node is NotReady, and return the seconds since `since` as text."""
    wait_until_none(lambda: fleet.lab.ready(board.name) and f"{board.name} is still Ready")
    return f"{time.monotonic() - since:.1f}"


def wait_for_container_start(fleet, board, rng):
    """Start a Job on a node, and return within milliseconds of its container's start."""
    name = fleet.start_job(board)
    deadline = time.monotonic() + 120
    # The container's monitor creates the log file just before it starts the program.
    while not any(board.pod_logs.glob(f"default_{name}-*/main/0.log")):
        if time.monotonic() > deadline:
            raise NoRecovery(f"Job {name} did not start")
        time.sleep(0.002)
    time.sleep(rng.uniform(0, 0.08))


def run_during_writes(fleet, rng, action):
    """Call `action` at a random moment while the API server is handling a burst of writes."""
    with ThreadPoolExecutor(4) as pool:
        writes = [pool.submit(fleet.write) for _ in range(40)]
        writes[rng.randrange(5, 30)].result()
        action()
        pool.shutdown(cancel_futures=True)


def power_cut_of_each_board(fleet, rng):
    detection_seconds = []
    for board in fleet.boards:
        fleet.wait_for_entry("started", fleet.start_job(board))
        wait_for_container_start(fleet, board, rng)
        started_at = time.monotonic()
        fleet.cut_power(board)
        detection_seconds.append(seconds_until_not_ready(fleet, board, started_at))
        board.power_on()
    return f"NotReady after {', '.join(detection_seconds)} s"


def power_cut_of_the_server(fleet, rng):
    run_during_writes(fleet, rng, lambda: fleet.cut_power(fleet.server))
    fleet.server.power_on()


def power_cut_of_all_machines(fleet, _rng):
    for machine in (fleet.server, *fleet.boards):
        fleet.cut_power(machine)
    powered_off_at = time.monotonic()
    for board in fleet.boards:
        board.power_on()
    fleet.wait_for_entry("stored", since=powered_off_at)
    fleet.server.power_on()
    return "clients were served before the server was back"


def kill_during_container_start(fleet, board, *, program, rng):
    # The search is too slow to run during the start. If podman's service exits in between, nothing is killed.
    for _ in range(MAX_KILL_ATTEMPTS):
        wait_until_none(lambda: fleet.wake_podman(board))
        victims = board.processes(program)
        wait_for_container_start(fleet, board, rng)
        if try_kill(victims):
            return
    raise AssertionError(f"{program!r} on {board.name} had always exited before it could be killed")


def kills_during_container_start(fleet, rng):
    for program in (PODMAN, AGENT) * 2:
        for board in fleet.boards:
            kill_during_container_start(fleet, board, program=program, rng=rng)


def kills_during_writes(fleet, rng):
    for program in (BROKER, SERVER, SERVER):
        wait_until_none(lambda: "" if fleet.api.ready() else "the API server is not ready again")
        fleet.start_job()
        victims = fleet.server.processes(program)
        run_during_writes(fleet, rng, lambda victims=victims: kill(victims))


def full_disk_of_a_board(fleet, rng):
    board = rng.choice(fleet.boards)
    fleet.wait_for_entry("started", fleet.start_job(board))
    with board.full_disk():
        fleet.start_job(board)
        time.sleep(15)


def full_disk_of_the_server(fleet, _rng):
    fleet.start_job()
    with fleet.server.full_disk():
        for _ in range(500):
            fleet.write()
        time.sleep(10)


def _boot_with_wrong_clock(fleet, machine, offset):
    fleet.cut_power(machine)
    machine.set_clock(offset)
    machine.power_on()


def server_boots_with_yesterdays_time(fleet, _rng):
    _boot_with_wrong_clock(fleet, fleet.server, -DAY_SECONDS)
    fleet.recover()
    fleet.server.set_clock(0)


def server_boots_400_days_ahead(fleet, _rng):
    _boot_with_wrong_clock(fleet, fleet.server, 400 * DAY_SECONDS)
    time.sleep(15)
    fleet.server.set_clock(0)


def boards_boot_years_behind_and_ahead(fleet, _rng):
    for board, days in zip(fleet.boards, (-2000, 400), strict=False):
        _boot_with_wrong_clock(fleet, board, days * DAY_SECONDS)
    fleet.recover()
    for board in fleet.boards:
        board.set_clock(0)


def clocks_jump(fleet, rng):
    for scale in (1, 1, 1, 0):
        for machine in (fleet.server, *fleet.boards):
            machine.set_clock(scale * rng.choice((-3, -1, 1, 3)) * DAY_SECONDS)
        fleet.start_job()
        time.sleep(4)


def drain_and_uncordon(fleet, rng):
    board = rng.choice(fleet.boards)
    fleet.kubectl("drain", board.name, "--ignore-daemonsets", timeout=180)
    started_at = time.monotonic()
    fleet.cut_power(board)
    detection_seconds = seconds_until_not_ready(fleet, board, started_at)
    board.power_on()
    fleet.kubectl("uncordon", board.name)
    return f"NotReady {detection_seconds} s after its power was cut"


def no_fault(fleet, _rng):
    """Inject no fault, and check that the CronJob still runs after the earlier ones."""
    fleet.wait_for_entry("worked", "minutely", since=time.monotonic())
    return "the CronJob still runs"


FAULTS = (
    power_cut_of_each_board,
    power_cut_of_the_server,
    power_cut_of_all_machines,
    kills_during_container_start,
    kills_during_writes,
    full_disk_of_a_board,
    full_disk_of_the_server,
    server_boots_with_yesterdays_time,
    server_boots_400_days_ahead,
    boards_boot_years_behind_and_ahead,
    clocks_jump,
    drain_and_uncordon,
    no_fault,
)
