"""The checker of `make system-test SUITE=chaos` finds each violation that is planted, and only that."""

import subprocess
import sys
from dataclasses import replace

import pytest

from tests.support.waiting import eventually
from tests.system.chaos import programs
from tests.system.chaos.checker import PROMISES, Entry, Evidence, read_ledger, violations


def thing(kind, name, condition="Ready", **metadata):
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
    objects=(thing("Node", "n"), thing("Pod", "p"), thing("Job", "j", "Complete")),
    rows=frozenset({"r1"}),
    on_boards={"a folder": "default_p_uid-p"},
)
PLANTED = (
    ("everything is Ready", thing("Node", "m", "DiskPressure")),
    ("everything is Ready", thing("Job", "k", "Failed")),
    ("everything is Ready", thing("Deployment", "d")),
    ("no data is lost", Entry(30, "stored", "r2")),
    ("no data is lost", Entry(30, "created", "ConfigMap c")),
    ("no container ever ran twice at once", Entry(30, "twin", pod="p")),
    ("there were never two leaders", Entry(26, "leads", "36", "a")),
    ("no work was done twice", Entry(30, "worked", "j", "j-3", "n")),
    ("no work was done twice", Entry(30, "started", "j", "j-1")),
    ("every complete Job did its work", thing("Job", "k", "Complete")),
    ("nothing is Terminating", thing("Pod", "q", deletionTimestamp="2026-01-01T00:00:00Z")),
    ("nothing is on a board that nobody owns", "default_q_uid-q"),
)


def test_a_good_day_has_no_violation_and_each_promise_is_planted():
    assert violations(GOOD) == {}
    assert {promise for promise, _ in PLANTED} == set(PROMISES)


@pytest.mark.parametrize(("promise", "planted"), PLANTED)
def test_a_planted_violation_is_found(promise, planted):
    changes = {
        Entry: {"ledger": (*GOOD.ledger, planted)},
        dict: {"objects": (*GOOD.objects, planted)},
        str: {"on_boards": {"another folder": planted}},
    }
    assert list(violations(replace(GOOD, **changes[type(planted)]))) == [promise]


def test_a_program_that_runs_twice_at_once_is_in_the_ledger(tmp_path):
    (tmp_path / "entries").touch()
    code = f"import runpy; runpy.run_path({programs.__file__!r})['claim_name'](); open(0).read()"
    options = {"env": {"LEDGER": str(tmp_path), "POD": "p", "NODE": "n"}, "stdin": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", code], **options):
        eventually(lambda: read_ledger(tmp_path), "the first one runs")
        subprocess.run([sys.executable, "-c", code], check=True, **options)
    assert violations(Evidence(ledger=read_ledger(tmp_path))) == {
        "no container ever ran twice at once": ["p on n"]
    }
