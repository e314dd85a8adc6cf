"""Tests that mistakes in the settings for copies are reported when they are applied, and in the status."""

import pytest

from edgekube.api import warnings
from edgekube.api.kinds.apps_v1 import STATEFUL_SETS
from edgekube.api.kinds.core_v1 import PERSISTENT_VOLUME_CLAIMS
from edgekube.api.kinds.storage_v1 import STORAGE_CLASSES
from edgekube.api.types.meta_v1 import ObjectMeta
from edgekube.server.checks.annotations import find_mistake


@pytest.mark.parametrize(
    ("key", "value", "is_mistake"),
    [
        ("edgekube.io/copies", "2", False),
        ("example.com/copies", "x", False),
        ("edgekube.io/copys", "2", True),
        ("edgekube.io/copyInterval", "1m", True),
        ("copies", "2", True),
        ("edgekube.io/copies", "two", True),
        ("edgekube.io/max-copy-age", "5", True),
    ],
)
def test_mistake_in_a_claim_is_reported(key, value, is_mistake):
    claim = {"metadata": {"annotations": {key: value}}}
    reports = (
        warnings.created(PERSISTENT_VOLUME_CLAIMS, claim),
        warnings.updated(PERSISTENT_VOLUME_CLAIMS, claim, {"metadata": {}}),
        warnings.created(STATEFUL_SETS, {"spec": {"template": {}, "volumeClaimTemplates": [claim]}}),
        find_mistake("PersistentVolumeClaim", ObjectMeta(annotations={key: value})),
    )
    assert [key in "".join(each) for each in reports] == [is_mistake] * 4


@pytest.mark.parametrize(("provisioner", "count"), [("edgekube.io/local-path", 2), ("example.com/nas", 0)])
def test_mistakes_in_a_local_path_class_cause_warnings(provisioner, count):
    tree = {"provisioner": provisioner, "parameters": {"copys": "2", "copyInterval": "5", "path": "/ssd"}}
    assert len(list(warnings.created(STORAGE_CLASSES, tree))) == count
