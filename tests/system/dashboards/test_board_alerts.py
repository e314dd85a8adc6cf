"""Evaluates the alert rules of examples/prometheus/board-alerts.yaml with promtool."""

import json
import subprocess

import pytest
import yaml

from edgekube.api.edge.problems import ProblemList
from edgekube.server.health.metrics import collect_metrics, collect_problem_metrics, collect_volume_metrics
from tests.support.paths import REPO_ROOT

PROBLEM = "edgekube_problem"


@pytest.mark.parametrize(
    ("metric", "labels", "values", "alert"),
    [
        (PROBLEM, 'reason="Offline",severity="Critical"', "3x60", "EdgekubeFailure"),
        (PROBLEM, 'reason="WeakWifi",severity="Warning"', "1x60", "EdgekubeWarning"),
        (PROBLEM, 'reason="WeakWifi",severity="Warning"', "_x55 1x5", None),
        (PROBLEM, 'reason="ExpectedOffline",severity="Info"', "1x60", None),
        (PROBLEM, 'reason="ChecksPending",severity="Info"', "1x60", "EdgekubeStateUnknown"),
        ("edgekube_node_under_voltage_total", "", "0+1x60", "BoardVoltageDrops"),
        ("edgekube_node_under_voltage_total", "", "7x60", None),
        ("edgekube_node_flash_written_bytes_total", "", "0+1000000000x60", "BoardWritesHeavily"),
        ("edgekube_node_flash_written_bytes_total", "", "0+1000000x60", None),
    ],
)
def test_alert_fires_only_for_an_unhealthy_board(tmp_path, metric, labels, values, alert):
    families = (
        *collect_metrics((), {}),
        *collect_problem_metrics(ProblemList()),
        *collect_volume_metrics((), now=0),
    )
    assert metric in {family.name for family in families}
    chart_values = yaml.safe_load((REPO_ROOT / "examples/prometheus/board-alerts.yaml").read_text())
    (tmp_path / "rules").write_text(json.dumps(chart_values["serverFiles"]["alerting_rules.yml"]))
    node = ',node="pi"' if metric.startswith("edgekube_node_") else ""
    expected = [{"labels": f'{{alertname="{alert}"{node}}}', "value": 1}] if alert else []
    firing = 'count by (alertname, node) (ALERTS{alertstate="firing"})'
    test = {
        "interval": "1m",
        "input_series": [
            {"series": f'{metric}{{node="pi",{labels}}}', "values": values},
            {"series": "edgekube_node_info", "values": "1x60"},
        ],
        "promql_expr_test": [{"expr": firing, "eval_time": "1h", "exp_samples": expected}],
    }
    (tmp_path / "test").write_text(json.dumps({"rule_files": ["rules"], "tests": [test]}))
    subprocess.run(("promtool", "test", "rules", "test"), cwd=tmp_path, check=True)
