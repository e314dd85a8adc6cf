"""Tests what `edgekube status` promises about a takeover, and which workloads it counts."""

from unittest.mock import Mock

import pytest

from edgekube.api.edge.backups import CONFIGURATION_PATH, IMAGES_PATH, NODE_COPIES_PATH
from edgekube.api.kinds.edgekube_v1 import PUSHED_IMAGES
from edgekube.cli.status.cluster import _add_workloads, read_recovery
from edgekube.cli.status.report import StatusReport
from edgekube.lib.problems import Subject


@pytest.mark.parametrize(
    ("url", "stored", "unused_since", "warning"),
    [
        ("", "", "", ", but you must then push shop/till:1 again"),
        ("/usb", "new", "", ", but you must then push shop/till:1 again, or mount /usb there"),
        ("/usb", "old", "", ", but you must then push shop/till:1 again"),
        ("sftp://me@nas/a", "old", "", ", but you must then push shop/till:1 again"),
        ("sftp://me@nas/a", "new", "", ""),
        ("", "", "2026-01-01T00:00:00Z", ", but you must then push shop/till:1 again"),
    ],
)
def test_recovery_names_the_images_that_are_lost_with_the_server(url, stored, unused_since, warning):
    image = {
        "metadata": {"namespace": "shop"},
        "spec": {"image": "till:1", "digest": "new"},
        "status": {"unusedSince": unused_since},
    }
    # A restore removes the carrier of host changes, so it does not need this image.
    carrier = {
        "metadata": {"namespace": "kube-system"},
        "spec": {"image": "localhost/host-changes:1", "digest": "new"},
    }
    responses = {
        NODE_COPIES_PATH: {"holders": ["b"], "isCurrent": True, "isKeyExported": True},
        CONFIGURATION_PATH: {"destination": {"url": url}},
        IMAGES_PATH: [["shop", stored], ["other", "new"]],
        PUSHED_IMAGES.path(): {"items": [image, carrier]},
    }
    assert read_recovery(Mock(get=responses.get)) == f"b can replace the server{warning}"


@pytest.mark.parametrize(("namespace", "is_starting"), [("kube-system", False), ("shop", True)])
def test_carrier_of_host_changes_is_never_listed_as_starting(namespace, is_starting):
    report = StatusReport()
    _add_workloads(report, {Subject("DaemonSet", namespace, "host-changes"): False}, namespace="")
    assert ("Starting" in report.rows) is is_starting
    assert report.is_settled is not is_starting
