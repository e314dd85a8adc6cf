"""Tests when hw_tests/ skips a measurement of an idle board, and that a skip hides no failure."""

import inspect

import pytest

from hw_tests import test_footprint as footprint
from hw_tests.usage import parse


def usage(*, uptime=0, megabytes=0, node_ticks=500, agent=11, server=10):
    lines = [
        f"uptime {uptime}",
        f"disk 0 0 0 0 0 0 {megabytes * 10**6 // 512}",
        f"agent {agent}",
        f"server {server}",
    ]
    for part, pid, ticks in (("node", agent, node_ticks), ("server", server, uptime)):
        if pid:
            lines.append(f"process {part} Pss: 1 kB {pid} (python3) S 1 1 1 0 -1 0 0 0 0 0 {ticks} 0 0 0")
    return parse("\n".join(lines))


def outcome(test, *arguments):
    """Run a hardware test. Its skip must not propagate, because that would skip the calling test."""
    try:
        test(*arguments)
    except pytest.skip.Exception as skip:
        return f"skipped: {skip}"
    except AssertionError as error:
        return f"failed: {error}"
    return "ok"


def measure_cpu(after, notes):
    sample = inspect.unwrap(footprint.edgekube_sample)(footprint.Sample(usage(), after))
    footprint.test_idle_cpu_can_be_measured(sample, notes.append)


@pytest.mark.parametrize(
    ("seconds", "megabytes", "expected"),
    [
        (10, 2, "ok"),
        (10, 3, "skipped"),
        (10, 14, "failed"),
        (60, 13, "ok"),
        (60, 14, "failed"),
        (600, 130, "ok"),
    ],
)
def test_high_write_rate_is_skipped_only_if_a_full_sample_could_pass(seconds, megabytes, expected):
    sample = footprint.Sample(usage(), usage(uptime=seconds, megabytes=megabytes))
    test = footprint.test_daily_flash_writes_of_an_idle_node_stay_below_the_limit
    assert outcome(test, "mmcblk0", sample, [].append).startswith(expected)


@pytest.mark.parametrize(
    ("ticks", "expected", "node_notes"),
    [(620, "ok", ["node 2.00% of a core"]), (400, "skipped: a helper process of the node", [])],
)
def test_negative_cpu_time_skips_only_its_own_part(ticks, expected, node_notes):
    notes = []
    assert outcome(measure_cpu, usage(uptime=60, node_ticks=ticks), notes).startswith(expected)
    assert notes == [*node_notes, "server 1.00% of a core"]


@pytest.mark.parametrize(
    ("change", "service"),
    [
        ({"agent": 12, "node_ticks": 100}, "agent"),
        ({"agent": 12, "node_ticks": 900}, "agent"),
        ({"server": 12}, "server"),
        ({"agent": 0, "server": 0}, "agent and the server"),
    ],
)
def test_service_that_exits_during_the_sample_is_a_failure(change, service):
    assert outcome(measure_cpu, usage(uptime=60, **change), []).startswith(f"failed: the {service} stopped")
