"""Tests when the server requests, records and verifies the backups of a volume."""

import msgspec
import pytest

from edgekube.api.edge.backups import BackupConfiguration, Destination
from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.lib.clock import parse_time
from edgekube.server.backups.volume_schedule import Step, plan

YESTERDAY = "2026-03-03T03:01:00Z"
LAST_MONTH = "2026-02-03T03:01:00Z"
DUE = {"dueSince": YESTERDAY}
EPHEMERAL = {"isEphemeral": True}
REQUESTED = {"backupRequest": "new"}
SUCCEEDED = {"backup": {"request": "new", "state": "Succeeded"}}


@pytest.mark.parametrize(
    ("spec", "report", "backup", "expected"),
    [
        ({}, {}, {}, 60),
        ({}, {}, {"destination": "/old"}, Step.RESET),
        ({}, {}, {"time": LAST_MONTH}, Step.MARK_DUE),
        ({}, {}, {"time": "2099-01-01T00:00:00Z"}, Step.MARK_DUE),
        ({}, {}, DUE, Step.REQUEST),
        (EPHEMERAL, {}, {"time": ""}, 600),
        (EPHEMERAL | REQUESTED, SUCCEEDED, {}, Step.CONCLUDE),
        ({}, {"state": "Missing"}, DUE, 60),
        ({"source": {"type": "Backup"}}, {}, DUE, 60),
        (REQUESTED, SUCCEEDED, DUE, Step.CONCLUDE),
        (REQUESTED, SUCCEEDED | {"node": "standby"}, DUE, 60),
        (REQUESTED, SUCCEEDED, {"request": "new"}, 60),
        ({}, {}, {"verifiedAt": LAST_MONTH}, Step.MAINTAIN),
        (REQUESTED, {}, {"verifiedAt": LAST_MONTH}, 60),
        (REQUESTED, {}, {"isInMaintenance": True}, Step.MAINTAIN),
    ],
)
def test_next_step_one_minute_before_the_schedule(spec, report, backup, expected):
    volume = {
        "metadata": {"name": "pvc-1"},
        "spec": {"placements": [{"node": "pi1", "path": "/data", "role": "Primary"}]} | spec,
        "status": {
            "nodes": [{"node": "pi1", "epoch": 1, "state": "Ready"} | report],
            "backup": {"destination": "/backups", "time": YESTERDAY, "verifiedAt": YESTERDAY} | backup,
        },
    }
    configuration = BackupConfiguration(destination=Destination(url="/backups"))
    now = parse_time("2026-03-04T02:59:00Z")
    assert plan(msgspec.convert(volume, LocalVolume), configuration, now=now) == expected
