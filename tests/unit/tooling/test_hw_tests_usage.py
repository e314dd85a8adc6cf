"""Tests how hw_tests/ adds up the counters of a board."""

import pytest

from hw_tests.usage import Usage, parse

OUTPUT = """\
uptime 120.50 400.00
disk    900 10 5000 70    40 2 800 30 0 60 100
process server Pss:      80000 kB 10 (python3) S 1 10 10 0 -1 4194560 9 9 0 0 200 50 0 0 20 0 1
process node Pss:        40000 kB 11 (python3) S 1 11 11 0 -1 4194560 9 9 0 0 100 20 25 5 20 0 1
process node Pss:          500 kB 12 (a) b) S 1 12 12 0 -1 4194560 9 9 0 0 50 0 0 0 20 0 1
agent 11
connection 0   0   192.0.2.2:40000 192.0.2.1:8883 bytes_sent:700 bytes_received:300 segs_out:6 segs_in:4 data_segs_in:3
connection 0   0   [2001:db8::2]:40001 [2001:db8::1]:6443 bytes_sent:28 bytes_acked:29 segs_out:1
"""  # noqa: E501


def test_usage_adds_up_processes_exited_children_and_packet_headers():
    assert parse(OUTPUT) == Usage(
        uptime_seconds=120.5,
        disk_bytes=409_600,
        memory_kib={"server": 80_000, "node": 40_500},
        cpu_seconds={"server": 2.5, "node": 2.0},
        network_bytes={"192.0.2.2:40000": 1520, "[2001:db8::2]:40001": 100},
        main_pids={"agent": "11"},
    )


@pytest.mark.parametrize("line", ["agent 0", "agent "])
def test_node_is_not_measured_unless_its_agent_is_a_running_service(line):
    usage = parse(OUTPUT.replace("agent 11", line))
    assert (usage.memory_kib, usage.cpu_seconds) == ({"server": 80_000}, {"server": 2.5})
