"""Tests that docs/development/background-jobs.md decides how the failure of each job becomes visible."""

import re
from pathlib import Path

from edgekube.lib.problems.catalog import CATALOG

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs/development/background-jobs.md"
NAMES = (
    *(
        rf'{call}\(\s*f?"(?:\{{name\}}/)?([\w-]*\w)'
        for call in ("Component", "until_done", "after_network", "ProgramSupervisor", "OnDemand")
    ),
    r'\n    name = "([a-z-]+)"',
    r"(edgekube-[a-z-]+)\.service",
)


def test_every_job_and_every_expected_error_has_a_decision():
    found = {unit.stem for unit in (ROOT / "firmware_config").rglob("*.service")}
    for package in ("agent", "apiserver", "client", "host", "install", "lib", "protocol", "server"):
        for file in (ROOT / "edgekube" / package).rglob("*.py"):
            text = file.read_text()
            found.update(*(re.findall(pattern, text) for pattern in NAMES))
            if "extra=EXPECTED" in text or "extra=expected_if" in text:
                found.add(f"{file.parent.name}/{file.stem}")
    assert found >= {"kubelet", "edgekube-trial", "lib/supervisor"}
    assert found >= {"failover-check", "reachability"}, "nothing else notices that a failover would fail"
    assert found - set(re.findall("`(.+?)`", PAGE.read_text())) == set()


def test_every_decision_names_existing_problems():
    assert set(re.findall(r"(?<= )(?:[A-Z][a-z]+){2,}", PAGE.read_text())) - CATALOG.keys() == set()
