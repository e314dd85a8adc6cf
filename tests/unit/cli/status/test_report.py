"""Tests that the report of `edgekube status` points to the troubleshooting section of each problem."""

import json

from edgekube.cli.status.report import Problem, StatusReport


def test_problem_points_to_its_section_in_text_and_json():
    report = StatusReport()
    report.fail("NotJoined", "pi4 has not joined a cluster", fix="Approve it.")
    section = "docs/troubleshooting/installation.md#a-node-does-not-join"
    assert report.as_text().splitlines()[-1] == f"     Docs:    {section}"
    assert json.loads(report.as_json())["problems"][0]["docs"] == section


def test_section_from_the_server_takes_precedence_over_that_of_the_reason():
    section = "docs/troubleshooting/pods.md#a-pod-does-not-become-ready"
    assert Problem(reason="NotReady", problem="web does not become ready", docs=section).docs == section


def test_quiet_output_has_only_the_failures():
    report = StatusReport(rows={"Version": "1"})
    report.fail("RestartPending", "a warning", fix="", fatal=False)
    assert report.failures_as_text() == ""
    report.fail("Offline", "no connection", fix="")
    assert report.failures_as_text().splitlines()[0] == "FAIL Offline: no connection"
