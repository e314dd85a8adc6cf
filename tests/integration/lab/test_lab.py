"""Tests a lab's machines and network links in real kernel namespaces, without a cluster on them."""

import json
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from edgekube.cli.main import run
from edgekube.install.local import sandbox
from edgekube.install.local.up import UpError
from edgekube.lab import Lab, LabError, LabOptions
from tests.support.waiting import eventually

pytestmark = pytest.mark.root

CLIENTS = ("client1", "client2")
RTT_SCRIPT = """
import json, socket, sys, time
times = []
for _ in range(int(sys.argv[2])):
    began = time.monotonic()
    try:
        socket.create_connection((sys.argv[1], 9), float(sys.argv[3]))
    except ConnectionRefusedError:
        times.append(time.monotonic() - began)
    except OSError:
        pass
print(json.dumps(times))
"""


@pytest.fixture
def lab(tmp_path):
    new_lab = Lab(LabOptions(directory=tmp_path / "lab", name=f"t-{tmp_path.name[:20]}", nodes=1, lans=2))
    try:
        new_lab.start(["router", *CLIENTS])
        yield new_lab
    finally:
        new_lab.down(keep=False)


def round_trip_times(lab, tries=5, timeout_seconds=10.0, target="client2"):
    """Return the round-trip time in seconds of each connection attempt that received a response.

    A refused connection counts as a response.
    """
    command = [
        sys.executable,
        "-I",
        "-S",
        "-c",
        RTT_SCRIPT,
        lab.address(target),
        str(tries),
        str(timeout_seconds),
    ]
    return json.loads(lab.run("client1", command).stdout)


def assert_reachable_again(lab):
    # The first connection can still fail together with an ARP request that was sent during the outage.
    round_trip_times(lab, 1)
    assert len(round_trip_times(lab)) == 5


def supervisors(directory):
    lines = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            lines.append((process / "cmdline").read_bytes())
    return [
        line
        for line in lines
        if b"edgekube.install.local.supervisor" in line and str(directory).encode() in line
    ]


def test_simulated_lans_reach_each_other_only_through_the_router(lab):
    assert len(round_trip_times(lab)) == 5
    assert lab.run("client1", ["ip", "route", "show", "default"]).stdout == ""
    assert lab.run("router", ["ip", "route", "show", "default"]).stdout == ""
    lab.power("router", "off")
    assert round_trip_times(lab, 1, 0.3) == []
    lab.power("router", "on")
    assert_reachable_again(lab)


def test_simulated_machine_has_its_own_hostname(lab):
    eventually(
        lambda: lab.run("client2", ["hostname"]).stdout.strip() == "client2", seconds=20, interval=0.02
    )


def test_simulated_network_interface_can_be_toggled_and_stays_down_across_a_power_cycle(lab):
    lab.link("client2", "down")
    assert round_trip_times(lab, 1, 0.3) == []
    lab.power("client2", "off")
    lab.power("client2", "on")
    assert round_trip_times(lab, 1, 0.3) == []
    lab.link("client2", "up")
    assert_reachable_again(lab)


def test_simulated_packet_loss_can_be_enabled_and_disabled(lab):
    lab.loss("client2", 100)
    assert round_trip_times(lab, 2, 0.3) == []
    lab.loss("client2", 0)
    assert_reachable_again(lab)


def test_simulated_latency_applies_in_both_directions_and_survives_reconnects_and_power_cycles(lab):
    lab.latency("client2", 40)
    first = round_trip_times(lab)
    lab.latency("client2", 30)
    lab.link("client2", "down")
    lab.link("client2", "up")
    lab.power("client2", "off")
    lab.power("client2", "on")
    second = round_trip_times(lab)
    assert len(first) == len(second) == 5
    assert min(first) >= 0.08
    assert min(second) >= 0.06
    lab.latency("client2", 0)
    assert min(round_trip_times(lab)) < 0.06


def test_large_transfer_completes_over_a_simulated_network_with_latency(lab):
    lab.latency("client2", 5)
    code = (
        "import socket; s = socket.create_server(('', 9)); print('listening', flush=True); c, _ = s.accept();"
        "n = 0\nwhile d := c.recv(1 << 16): n += len(d)\nprint(n)"
    )
    line = lab.command("client2", [sys.executable, "-I", "-S", "-c", code])
    with subprocess.Popen(line, stdout=subprocess.PIPE, text=True) as server:
        assert server.stdout.readline()
        send = (
            f"import socket; s = socket.create_connection(({lab.address('client2')!r}, 9)); "
            "s.sendall(bytes(5_000_000))"
        )
        assert lab.run("client1", [sys.executable, "-I", "-S", "-c", send]).returncode == 0
        assert server.stdout.read().strip() == "5000000"


def loop_devices(directory):
    """Return the lines of losetup(8) for the images below a directory, including deleted images."""
    return [
        line
        for line in subprocess.check_output(["losetup"], text=True).splitlines()
        if str(directory) in line
    ]


def test_power_cut_loses_only_unsynced_data_and_other_machines_see_the_remaining_files(lab):
    folder = lab.disk("client2").folder
    script = f"cd {folder}; echo a > unsynced; echo b > synced; sync synced; echo written; exec sleep 1000"
    with subprocess.Popen(lab.command("client2", ["sh", "-ec", script]), stdout=subprocess.PIPE) as command:
        assert command.stdout.readline() == b"written\n"
        (lab.log_dir("client2") / "last.log").write_text("the last line")
        lab.cut_power("client2")
    assert lab.run("client1", ["cat", f"{folder}/unsynced", f"{folder}/synced"]).stdout == "b\n"
    assert (lab.log_dir("client2") / "last.log").read_text() == "the last line"
    assert len(loop_devices(lab.disk("client2").image)) == 1


@pytest.mark.parametrize("attach", ["-o loop image", "$(losetup --find --show --direct-io=on image)"])
def test_file_system_in_an_image_is_released_with_its_machine_and_not_synced_by_a_power_cut(lab, attach):
    def shell(script):
        result = lab.run("client1", ["sh", "-ec", f"cd {lab.disk('client1').folder}; {script}"])
        assert result.returncode == 0, result.stderr
        return result.stdout

    mount = f"mount {attach} inner; cd inner"
    shell("mkdir inner; truncate -s 1G image; mkfs.btrfs -q image; sync -f .")
    shell(f"{mount}; echo synced > a; sync a; echo lost > b")
    lab.power("client1", "off")
    lab.power("client1", "on")
    assert shell(f"{mount}; cat *; echo stopped > c") == "synced\n"
    lab.down(keep=True)
    lab.start(["client1"])
    assert shell(f"{mount}; cat *") == "synced\nstopped\n"
    lab.down(keep=False)
    # A nested loop device would keep the device of its disk in use.
    eventually(lambda: not loop_devices(lab.options.directory), "the loop devices are released")


@pytest.mark.parametrize(("fault", "expected"), [("kill", "closed"), ("power cut", "open")])
def test_peer_notices_a_killed_program_but_not_a_power_cut(lab, fault, expected):
    serve = "import socket; s = socket.create_server(('', 9)); print(flush=True); c = s.accept(); input()"
    connect = (
        f"import select, socket; s = socket.create_connection(({lab.address('client2')!r}, 9)); "
        "print(flush=True); input(); print('closed' if select.select([s], [], [], 0.2)[0] else 'open')"
    )

    def start(machine, code):
        line = lab.command(machine, [sys.executable, "-I", "-S", "-c", code])
        return subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    with start("client2", serve) as server:
        server.stdout.readline()
        with start("client1", connect) as client:
            client.stdout.readline()
            if fault == "kill":
                sandbox.kill(lab.machine("client2").handle)
            else:
                lab.cut_power("client2")
            assert client.communicate("\n")[0].strip() == expected


def test_stopping_a_simulated_cluster_releases_its_disks_and_keeps_its_data_and_logs(lab):
    directory = lab.options.directory
    file = lab.disk("client1").folder / "unsynced"
    file.write_text("kept")
    assert loop_devices(directory)
    lab.down(keep=True)
    eventually(lambda: not loop_devices(directory), "the loop devices are released")
    assert str(directory) not in Path("/proc/self/mountinfo").read_text()
    assert (lab.log_dir("client1") / "supervisor.log").exists()
    lab.start(["client1"])
    assert file.read_text() == "kept"


def test_running_simulated_cluster_can_be_found_and_controlled_by_its_directory(lab):
    other = Lab.find(lab.options.directory)
    assert other.options == lab.options
    assert lab.address("client1") in other.run("client1", ["ip", "address"]).stdout
    other.power("client1", "off")
    assert not lab.running("client1")
    with pytest.raises(LabError, match="client1 has no power"):
        lab.run("client1", ["hostname"])


def test_invalid_operations_on_a_simulated_cluster_raise_descriptive_errors(lab):
    with pytest.raises(LabError, match="no machine 'node9'"):
        lab.power("node9", "off")
    with pytest.raises(LabError, match="machines down instead"):
        lab.power("switch", "off")
    with pytest.raises(LabError, match="has 2 simulated network cables"):
        lab.loss("router", 5)
    with pytest.raises(LabError, match="percent"):
        lab.loss("client1", 101)
    with pytest.raises(LabError, match="other options"):
        Lab(LabOptions(directory=lab.options.directory, name="another")).up()


@pytest.mark.parametrize("state", ["kept", "lost", "damaged"])
def test_removing_a_simulated_cluster_cleans_up_even_if_its_state_file_is_missing_or_damaged(lab, state):
    lab.latency("client1", 5)
    if state == "lost":
        lab.state_path.unlink()
    elif state == "damaged":
        lab.state_path.write_bytes(b"{")
    assert supervisors(lab.options.directory)
    Lab.from_leftovers(lab.options.directory, lab.options.name).down(keep=False)
    assert supervisors(lab.options.directory) == []
    eventually(lambda: not loop_devices(lab.options.directory), "the loop devices are released")
    assert str(lab.options.directory) not in Path("/proc/self/mountinfo").read_text()
    assert not lab.options.directory.exists() or not any(lab.options.directory.iterdir())


def test_killing_a_machine_through_an_outdated_process_reference_does_not_affect_running_machines(lab):
    handle = sandbox.MachineRef(1, 1, 1, isolated=True)
    sandbox.kill(handle)
    assert lab.running("client1")


def test_simulated_cluster_startup_cleans_up_if_its_host_port_is_in_use(tmp_path):
    folder = tmp_path / "lab"
    where = ("--directory", str(folder), "--name", "t-port")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        try:
            with pytest.raises(UpError, match=f"127.0.0.1:{port}: Address already in use.*--port"):
                run(["lab", "up", *where, "--port", str(port)])
            assert not folder.exists()
        finally:
            if folder.exists():
                run(["lab", "down", *where])
