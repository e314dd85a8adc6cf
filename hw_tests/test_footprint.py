"""Measure an idle board in the same way as the comparison in docs/reference/benchmarks.md."""

import statistics
import time
from dataclasses import dataclass

import pytest

from .usage import SCRIPT, Usage, parse

DAY_SECONDS = 86400
MONTH_SECONDS = 30 * DAY_SECONDS
MAX_GB_PER_DAY = 20
MAX_SETTLE_SECONDS = 60
MIN_WRITE_SAMPLE_SECONDS = 60


@dataclass(frozen=True)
class Sample:
    before: Usage
    after: Usage

    @property
    def seconds(self) -> float:
        return self.after.uptime_seconds - self.before.uptime_seconds


@pytest.fixture(scope="module")
def sample(board, idle_pods, options):
    if idle_pods:
        time.sleep(min(options.sample_seconds, MAX_SETTLE_SECONDS))
    # One command takes both readings, because sudo and SSH logins write to the log on the card.
    seconds = options.sample_seconds
    script = f"disk={board.root_disk}\n{SCRIPT}\nsleep {seconds}; echo ---\n{SCRIPT}"
    return Sample(*map(parse, board.run(script, seconds=seconds, root=board.has_root).split("---\n")))


@pytest.fixture
def edgekube_sample(sample):
    changed = dict(sample.before.main_pids.items() ^ sample.after.main_pids.items())
    assert not changed, f"the {' and the '.join(sorted(changed))} stopped or restarted during the sample"
    return sample if sample.after.cpu_seconds else pytest.skip("no systemd service of edgekube runs")


@pytest.mark.needs("pods")
def test_pod_start_can_be_measured(idle_pods, note):
    """Pod start until it is Running."""
    if not idle_pods:
        pytest.skip("--idle-pods is 0")
    note(f"{statistics.median(idle_pods) * 1000:.0f} ms (median of {len(idle_pods)})")


def test_memory_can_be_measured(board, edgekube_sample, idle_pods, note):
    """Memory."""
    board.require_root()
    for part, kib in sorted(edgekube_sample.after.memory_kib.items()):
        note(f"{part} {kib / 1024:.0f} MiB")
    note(f"with {len(idle_pods)} idle test pods")


def test_idle_cpu_can_be_measured(edgekube_sample, note):
    """Idle CPU."""
    unknown = []
    for part, seconds in sorted(edgekube_sample.after.cpu_seconds.items()):
        used = seconds - edgekube_sample.before.cpu_seconds.get(part, 0)
        if used < 0:
            unknown.append(part)
        else:
            note(f"{part} {used / edgekube_sample.seconds:.2%} of a core")
    if unknown:
        pytest.skip(f"a helper process of the {' and the '.join(unknown)} has exited during the sample")


def test_daily_flash_writes_of_an_idle_node_stay_below_the_limit(disk, sample, note):
    """Flash writes per day."""
    written = sample.after.disk_bytes - sample.before.disk_bytes
    daily = written / sample.seconds * DAY_SECONDS
    note(f"{daily / 1e6:.0f} MB, from {written} bytes in {sample.seconds:.0f} s")
    hours = sample.after.uptime_seconds / 3600
    note(f"{sample.after.disk_bytes / 1e6:.0f} MB in the {hours:.1f} h since the boot")
    # A short sample may consist of a single burst. It fails only if a full sample would have failed too.
    lowest_daily = written / max(sample.seconds, MIN_WRITE_SAMPLE_SECONDS) * DAY_SECONDS
    assert lowest_daily < MAX_GB_PER_DAY * 1e9, "this write rate wears out an SD card"
    if daily >= MAX_GB_PER_DAY * 1e9:
        pytest.skip(f"{written} bytes in {sample.seconds:.0f} s is a high rate, but the sample is too short")


def test_network_traffic_can_be_measured(board, edgekube_sample, note):
    """Network traffic per month."""
    board.require_root()
    before = edgekube_sample.before.network_bytes
    after = edgekube_sample.after.network_bytes or pytest.skip(
        "no agent on the board is connected to a server"
    )
    traffic = sum(total - before.get(connection, 0) for connection, total in after.items())
    monthly = traffic / edgekube_sample.seconds * MONTH_SECONDS
    note(f"{monthly / 1e6:.0f} MB, from {traffic} bytes in {edgekube_sample.seconds:.0f} s")
