"""Tests that the chaos suite's checker reports each injected violation and nothing else."""

from dataclasses import replace

import pytest

from tests.system.outages.chaos.checker import INVARIANTS, Entry, Evidence, violations


def build_object(kind, name, condition="Ready", **metadata):
    status = {"conditions": [{"type": condition, "status": "True"}]}
    return {
        "kind": kind,
        "metadata": {"name": name, "uid": f"uid-{name}", **metadata},
        "spec": {"replicas": 1},
        "status": status,
    }


GOOD = Evidence(
    ledger=(
        Entry(1, "stored", "r1"),
        Entry(1, "created", "Job j"),
        Entry(1, "leads", "11", "a"),
        Entry(17, "leads", "27", "b"),
        Entry(1, "started", "j", "j-1"),
        Entry(3, "worked", "j", "j-1", "n"),
        Entry(3.1, "power cut", node="n"),
        Entry(20, "started", "j", "j-2"),
        Entry(22, "worked", "j", "j-2", "n"),
    ),
    objects=(build_object("Node", "n"), build_object("Pod", "p"), build_object("Job", "j", "Complete")),
    rows=frozenset({"r1"}),
    node_resources={"a folder": "default_p_uid-p"},
)
PLANTED = (
    ("everything is Ready", build_object("Node", "m", "DiskPressure")),
    ("everything is Ready", build_object("Job", "k", "Failed")),
    ("everything is Ready", build_object("Deployment", "d")),
    ("no data is lost", Entry(30, "stored", "r2")),
    ("no data is lost", Entry(30, "created", "ConfigMap c")),
    ("no container ever ran twice at once", Entry(30, "twin", pod="p")),
    ("there were never two leaders", Entry(26, "leads", "36", "a")),
    ("no work was done twice", Entry(30, "worked", "j", "j-3", "n")),
    ("no work was done twice", Entry(30, "started", "j", "j-1")),
    ("every complete Job did its work", build_object("Job", "k", "Complete")),
    ("nothing is Terminating", build_object("Pod", "q", deletionTimestamp="2026-01-01T00:00:00Z")),
    ("no node has orphaned resources", "default_q_uid-q"),
)


def test_chaos_test_checker_accepts_a_healthy_run_and_has_a_test_case_for_every_invariant():
    assert violations(GOOD) == {}
    assert {invariant for invariant, _ in PLANTED} == set(INVARIANTS)


@pytest.mark.parametrize(("invariant", "planted"), PLANTED)
def test_chaos_test_checker_reports_exactly_the_injected_invariant_violation(invariant, planted):
    changes = {
        Entry: {"ledger": (*GOOD.ledger, planted)},
        dict: {"objects": (*GOOD.objects, planted)},
        str: {"node_resources": {"another folder": planted}},
    }
    assert list(violations(replace(GOOD, **changes[type(planted)]))) == [invariant]
