"""Test daily budgets for network data and flash writes, and metered hours."""

import asyncio
import json
from dataclasses import replace
from datetime import date

import pytest

from edgekube.agent.kubelet.status.budget import Spending, advance, plan
from edgekube.api.edge.board_annotations import CONNECTION_ANNOTATION
from edgekube.api.edge.budgets import DATA_BUDGET, FLASH_BUDGET, METERED_HOURS, read_budgets
from edgekube.api.errors import Invalid
from edgekube.api.kinds import core_v1 as core
from edgekube.lib.filesystem.checked import StateFile
from edgekube.server.health.metrics import collect_metrics
from edgekube.testing.board import STATS
from tests.support.kubelet.kubelet_harness import KubeletHarness
from tests.support.simulated_cluster import template, until
from tests.support.simulated_cluster_fixtures import api_config, cluster

__all__ = ["api_config", "cluster"]


@pytest.mark.looptime
async def test_node_over_its_daily_data_limit_defers_large_image_pulls_and_metrics_but_starts_pods(cluster):
    barn = await cluster.add_board("barn")
    with pytest.raises(Invalid, match="bytes per day"):
        await barn.annotate({DATA_BUDGET: "50m"})
    with pytest.raises(Invalid, match="intermittent or metered"):
        await barn.annotate({CONNECTION_ANNOTATION: "Metered"})
    await barn.annotate({DATA_BUDGET: "1M"})
    barn.hardware.set_stats(link_bytes={"wwan0": 1_200_000, "eth0": 10**9}, uplinks=("wwan0",))
    await until(lambda: barn.condition("OverBudget")[0] == "True")
    barn.hardware.set_stats(link_bytes={"wwan0": 300})
    await barn.reboot()
    await asyncio.sleep(3)
    summaries = []
    cluster.hub.summaries.subscribe(lambda _node, summary: summaries.extend(json.loads(summary)["pods"]))
    barn.machine.download_bytes["example.org/large"] = 10**8
    for name in ("large", "small"):
        await cluster.create(core.PODS, name, **template(name, image=f"example.org/{name}"))
    await asyncio.sleep(70)
    assert (barn.starts[:1], summaries, await cluster.events("Pulled")) == (["small"], [], [])
    assert barn.machine.pulls.count("example.org/large") == 1
    assert any(DATA_BUDGET in each.message for each in await cluster.events("Failed"))
    families = collect_metrics(cluster.dashboard.boards, cluster.dashboard.samples)
    values = {each.name: [sample.value for sample in each.samples] for each in families}
    assert values["edgekube_node_data_today_bytes"] + values["edgekube_node_data_budget_bytes"] == [
        1_200_300,
        10**6,
    ]
    assert values["edgekube_node_data_month_bytes"] == [1_200_300]
    await barn.annotate({DATA_BUDGET: None})
    await until(lambda: "large" in barn.starts and barn.condition("OverBudget")[0] == "False", seconds=20)


@pytest.mark.looptime
@pytest.mark.parametrize("cause", ["other write", "traffic", "shutdown"])
async def test_idle_node_does_not_save_its_counters_until_there_is_a_reason(tmp_path, cause):
    def count(*, link_bytes, disk_bytes=4096):
        harness.board.set_stats(
            link_bytes={"wwan0": link_bytes}, uplinks=("wwan0",), disk_written_bytes=disk_bytes
        )

    harness = KubeletHarness(tmp_path, settings={"stats_period": 300})
    file = StateFile(tmp_path / "spending.json", Spending)
    count(link_bytes=0)
    harness.start()
    await asyncio.sleep(1)
    count(link_bytes=1000)
    await asyncio.sleep(4000)
    assert file.load() is None
    if cause == "shutdown":
        await harness.stop()
    else:
        count(link_bytes=10**9) if cause == "traffic" else count(link_bytes=1000, disk_bytes=8192)
        await asyncio.sleep(301)
    assert file.load().month_data == (10**9 if cause == "traffic" else 1000)
    await harness.stop()


@pytest.mark.parametrize(("day", "flash"), [(100, 5100), (99, 5100), (101, 0), (50, 0)])
def test_daily_count_of_flash_storage_writes_resets_on_a_new_day_but_not_on_reboot(day, flash):
    spent = advance(
        Spending(100, flash=5000, boot_id="a", disk_bytes=70),
        replace(STATS, disk_written_bytes=100),
        day=day,
        boot_id="b",
    )
    assert spent.flash == flash
    assert plan(spent, read_budgets({FLASH_BUDGET: "5k"}), minute=0, metered=False).is_over == bool(flash)


@pytest.mark.parametrize(
    ("before", "now", "total"),
    [
        ("2026-03-30", "2026-03-31", 5100),
        ("2026-03-31", "2026-04-01", 0),
        ("2026-04-01", "2026-03-31", 5100),
        ("2025-03-30", "2026-03-30", 0),
    ],
)
def test_monthly_traffic_resets_in_a_new_month_but_not_on_a_new_day_or_reboot(before, now, total):
    spent = advance(
        Spending(date.fromisoformat(before).toordinal(), month_data=5000, boot_id="a"),
        replace(STATS, link_bytes={"wwan0": 100}, uplinks=("wwan0",)),
        day=date.fromisoformat(now).toordinal(),
        boot_id="b",
    )
    assert spent.month_data == total


def test_configured_hours_of_metered_network_use_may_span_midnight():
    budgets = read_budgets({METERED_HOURS: "22:00-2:00, 12:00-12:30"})
    hours = [
        hour for hour in range(24) if plan(Spending(), budgets, minute=60 * hour, metered=False).pulls_wait
    ]
    assert hours == [0, 1, 12, 22, 23]
