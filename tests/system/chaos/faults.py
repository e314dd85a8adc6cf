"""What goes wrong in the course of the day. Each fault undoes its cause; it may return a remark for the report."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import psutil

from tests.system.chaos.fleet import NoRecovery, wait_until_none

DAY = 86400
SERVER = "main server"
AGENT = "main agent"
PODMAN = "system service"
BROKER = "mosquitto"


def kill(processes):
    assert processes
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.kill()


def seconds_until_missed(fleet, board, since):
    wait_until_none(lambda: fleet.lab.ready(board.name) and f"{board.name} is still Ready")
    return f"{time.monotonic() - since:.1f}"


def as_a_container_starts(fleet, board, dice):
    """Start a Job on a board, and return within some milliseconds of its container's start."""
    name = fleet.start_job(board)
    deadline = time.monotonic() + 120
    # The container's monitor makes its log just before the program is started.
    while not any(board.pod_logs.glob(f"default_{name}-*/main/0.log")):
        if time.monotonic() > deadline:
            raise NoRecovery(f"{name} does not start")
        time.sleep(0.002)
    time.sleep(dice.uniform(0, 0.08))


def as_writes_are_answered(fleet, dice, action):
    with ThreadPoolExecutor(4) as pool:
        writes = [pool.submit(fleet.write) for _ in range(40)]
        writes[dice.randrange(5, 30)].result()
        action()
        pool.shutdown(cancel_futures=True)


def power_cut_of_each_board(fleet, dice):
    missed = []
    for board in fleet.boards:
        fleet.wait_for_entry("started", fleet.start_job(board))
        as_a_container_starts(fleet, board, dice)
        begun = time.monotonic()
        fleet.cut_power(board)
        missed.append(seconds_until_missed(fleet, board, begun))
        board.power_on()
    return f"NotReady after {', '.join(missed)} s"


def power_cut_of_the_server(fleet, dice):
    as_writes_are_answered(fleet, dice, lambda: fleet.cut_power(fleet.server))
    fleet.server.power_on()


def power_cut_of_the_house(fleet, _dice):
    for machine in (fleet.server, *fleet.boards):
        fleet.cut_power(machine)
    dark = time.monotonic()
    for board in fleet.boards:
        board.power_on()
    fleet.wait_for_entry("stored", since=dark)
    fleet.server.power_on()
    return "clients were served before the server was back"


def kills_as_containers_start(fleet, dice):
    for program in (PODMAN, AGENT) * 2:
        for board in fleet.boards:
            wait_until_none(lambda board=board: "" if board.processes(PODMAN) else "podman is not back")
            victims = board.processes(program)
            as_a_container_starts(fleet, board, dice)
            kill(victims)


def kills_as_writes_are_answered(fleet, dice):
    for program in (BROKER, SERVER, SERVER):
        wait_until_none(lambda: "" if fleet.api.ready() else "the API is not back")
        fleet.start_job()
        victims = fleet.server.processes(program)
        as_writes_are_answered(fleet, dice, lambda victims=victims: kill(victims))


def full_disk_of_a_board(fleet, dice):
    board = dice.choice(fleet.boards)
    fleet.wait_for_entry("started", fleet.start_job(board))
    with board.full_disk():
        fleet.start_job(board)
        time.sleep(15)


def full_disk_of_the_server(fleet, _dice):
    fleet.start_job()
    with fleet.server.full_disk():
        for _ in range(500):
            fleet.write()
        time.sleep(10)


def _boot_with_wrong_clock(fleet, machine, offset):
    fleet.cut_power(machine)
    machine.set_clock(offset)
    machine.power_on()


def server_boots_with_yesterdays_time(fleet, _dice):
    _boot_with_wrong_clock(fleet, fleet.server, -DAY)
    fleet.recover()
    fleet.server.set_clock(0)


def server_boots_400_days_ahead(fleet, _dice):
    _boot_with_wrong_clock(fleet, fleet.server, 400 * DAY)
    time.sleep(15)
    fleet.server.set_clock(0)


def boards_boot_years_behind_and_ahead(fleet, _dice):
    for board, days in zip(fleet.boards, (-2000, 400), strict=False):
        _boot_with_wrong_clock(fleet, board, days * DAY)
    fleet.recover()
    for board in fleet.boards:
        board.set_clock(0)


def clocks_jump(fleet, dice):
    for scale in (1, 1, 1, 0):
        for machine in (fleet.server, *fleet.boards):
            machine.set_clock(scale * dice.choice((-3, -1, 1, 3)) * DAY)
        fleet.start_job()
        time.sleep(4)


def drain_and_return(fleet, dice):
    board = dice.choice(fleet.boards)
    fleet.kubectl("drain", board.name, "--ignore-daemonsets", timeout=180)
    begun = time.monotonic()
    fleet.lab.cut_power(board.name)
    missed = seconds_until_missed(fleet, board, begun)
    board.power_on()
    fleet.kubectl("uncordon", board.name)
    return f"NotReady {missed} s after its connection ended"


def quiet_evening(fleet, _dice):
    fleet.wait_for_entry("worked", "minutely", since=time.monotonic())
    return "the CronJob still runs"


FAULTS = (
    power_cut_of_each_board,
    power_cut_of_the_server,
    power_cut_of_the_house,
    kills_as_containers_start,
    kills_as_writes_are_answered,
    full_disk_of_a_board,
    full_disk_of_the_server,
    server_boots_with_yesterdays_time,
    server_boots_400_days_ahead,
    boards_boot_years_behind_and_ahead,
    clocks_jump,
    drain_and_return,
    quiet_evening,
)
