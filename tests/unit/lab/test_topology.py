"""Tests a lab's topology, state file, link fault rules and delay line."""

import re
import threading
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.lab import LabError, LabOptions, Role, link_faults
from edgekube.lab.relay import DelayLine
from edgekube.lab.state import MachineState, StateFile, initial_state
from edgekube.lab.topology import lab_machines


def options(tmp_path, **more):
    return LabOptions(directory=tmp_path, **more)


@given(nodes=st.integers(1, 100), lans=st.integers(1, 4))
def test_every_simulated_machine_has_a_unique_ip_address_and_switch_port(nodes, lans):
    machines = lab_machines(LabOptions(directory=Path("/lab"), nodes=nodes, lans=lans)).values()
    cables = [cable for machine in machines for cable in machine.cables]
    assert len({cable.address for cable in cables}) == len(cables)
    assert len({cable.port for cable in cables}) == len(cables)
    # IFNAMSIZ limits an interface name to 15 characters.
    assert all(len(cable.port) <= 15 for cable in cables)
    assert all(cable.address.startswith(f"10.{50 + cable.lan}.0.") for cable in cables)
    node_lans = [machine.cables[0].lan for machine in machines if machine.role is Role.NODE]
    assert len(node_lans) == nodes
    assert max(map(node_lans.count, range(lans))) - min(map(node_lans.count, range(lans))) <= 1


def test_simulated_network_with_one_lan_has_no_router_and_no_routes(tmp_path):
    machines = lab_machines(options(tmp_path, nodes=2))
    assert list(machines) == ["switch", "server1", "node1", "node2", "client1"]
    assert not any(machine.routes for machine in machines.values())


def test_simulated_network_with_two_lans_connects_them_through_a_router(tmp_path):
    machines = lab_machines(options(tmp_path, nodes=2, lans=2))
    assert machines["node2"].routes == (("10.50.0.0/24", "10.51.0.1"),)
    assert [cable.address for cable in machines["router"].cables] == ["10.50.0.1", "10.51.0.1"]
    assert machines["router"].routes == ()


@pytest.mark.parametrize("wrong", [{"nodes": 0}, {"nodes": 101}, {"lans": 0}, {"lans": 5}])
def test_simulated_cluster_rejects_out_of_range_node_and_lan_counts(tmp_path, wrong):
    with pytest.raises(LabError, match="must have 1 to"):
        lab_machines(options(tmp_path, **wrong))


def test_state_file_of_a_simulated_cluster_preserves_options_and_machine_state(tmp_path):
    lab_options = options(
        tmp_path, nodes=2, lans=2, name="x", port=7, network="vxlan", images=(Path("/a.tar"),)
    )
    StateFile(tmp_path).write(initial_state(lab_options, list(lab_machines(lab_options))))
    with StateFile(tmp_path).edit("node1") as state:
        state.loss = 5.0
    found = StateFile(tmp_path).read()
    assert found.options(tmp_path) == lab_options
    assert found.machines["node1"] == MachineState(loss=5.0)
    assert found.machines["node2"] == MachineState()


def test_failed_edit_of_simulated_cluster_state_is_not_written(tmp_path):
    lab_options = options(tmp_path)
    StateFile(tmp_path).write(initial_state(lab_options, list(lab_machines(lab_options))))

    def change():
        with StateFile(tmp_path).edit("node1") as state:
            state.loss = 101.0
            link_faults.check(state)

    with pytest.raises(LabError, match="percent"):
        change()
    assert StateFile(tmp_path).read().machines["node1"].loss == 0


def test_concurrent_edits_of_simulated_cluster_state_lose_no_updates(tmp_path):
    lab_options = options(tmp_path)
    file = StateFile(tmp_path)
    file.write(initial_state(lab_options, ["node1"]))

    def more():
        for _ in range(20):
            with StateFile(tmp_path).edit("node1") as state:
                state.latency += 1

    threads = [threading.Thread(target=more) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert file.read().machines["node1"].latency == 80


@pytest.mark.parametrize(("content", "message"), [(None, "no lab in"), (b"{", "lab.json")])
def test_missing_and_damaged_state_files_of_a_simulated_cluster_raise_different_errors(
    tmp_path, content, message
):
    if content is not None:
        (tmp_path / "lab.json").write_bytes(content)
    with pytest.raises(LabError, match=message), StateFile(tmp_path).edit("node1"):
        pass


@pytest.mark.parametrize(
    "state",
    [
        MachineState(loss=-1),
        MachineState(loss=100.5),
        MachineState(latency=-1),
        MachineState(latency=60001),
        MachineState(loss=float("nan")),
        MachineState(latency=float("inf")),
    ],
)
def test_simulated_network_rejects_out_of_range_packet_loss_and_latency(state):
    with pytest.raises(LabError, match="must be from 0 to"):
        link_faults.check(state)


def test_simulated_packet_loss_rules_cover_both_directions_of_only_the_lossy_interfaces():
    text = link_faults.loss_rules({"p-node1": 12.5, "p-node2": 0})
    assert re.findall(r"(\w+name) \{ (.*?) \} numgen random mod 100000 < (\d+) drop", text) == [
        ("iifname", "p-node1, r-node1", "12500"),
        ("oifname", "p-node1, r-node1", "12500"),
    ]
    assert "node2" not in text
    assert "r-node1 } drop" in link_faults.loss_rules({"p-node1": 100})


def test_netem_command_sets_delay_and_loss_or_removes_the_qdisc():
    bad = MachineState(loss=2.5, latency=30)
    assert "delay 30ms loss 2.5%" in link_faults.netem_line("eth0", bad)
    assert link_faults.netem_line("eth0", MachineState()) == "qdisc replace dev eth0 root noqueue"


@given(st.lists(st.tuples(st.integers(0, 50), st.booleans()), max_size=40))
def test_simulated_network_latency_delivers_frames_in_order_and_never_early(steps):
    """Times are in seconds. A frame is released by the first poll after its delay has passed."""
    line = DelayLine(10.0)
    now = 0.0
    sent_at = []
    released = []
    for number, (pause, should_poll) in enumerate(steps):
        now += pause
        line.put(str(number).encode(), now)
        sent_at.append(now)
        if should_poll:
            released += [(frame, now) for frame in line.due(now)]
    end = now + 10.0
    assert line.next() is None or line.next() <= end
    released += [(frame, end) for frame in line.due(end)]
    assert [frame for frame, _ in released] == [str(number).encode() for number in range(len(steps))]
    assert all(at >= before + 10.0 for (_, at), before in zip(released, sent_at, strict=True))


def test_simulated_network_latency_drops_the_newest_frame_when_its_queue_is_full():
    line = DelayLine(1.0, 2)
    for number in range(3):
        line.put(bytes([number]), 0.0)
    assert line.due(1.0) == [b"\0", b"\1"]
