"""Tests the search for annotations that have no effect."""

import pytest

from edgekube.api.types.meta_v1 import ObjectMeta
from edgekube.server.checks.annotations import find_mistake
from tools.generate.reference.pages import read_catalog


@pytest.mark.parametrize(
    ("kind", "place", "key", "expected"),
    [
        ("Service", "annotations", "edgekube.io/adress-pool", "edgekube.io/address-pool?"),
        ("Service", "annotations", "edgekube.io/pool", "edgekube.io/address-pool?"),
        ("Node", "annotations", "edgecube.io/connection", "edgekube.io/connection?"),
        ("Node", "labels", "edgekube.io/connection", "must be an annotation"),
        ("Deployment", "annotations", "edgekube.io/when-offline", "pod template"),
        ("Service", "annotations", "edgekube.io/balance", '"random"'),
    ],
)
def test_mistake_names_the_correct_form(kind, place, key, expected):
    assert expected in find_mistake(kind, ObjectMeta(**{place: {key: "a"}}))


def test_documented_names_are_no_mistake_and_workload_annotations_are_checked():
    for title, group in read_catalog("annotations.toml").items():
        for names, row in group["rows"].items() if title not in {"other names", "container labels"} else ():
            is_setting = title == "workload annotations" and names.startswith("edgekube.io/")
            example = row[1].strip("`") if is_setting else "random"
            meta = ObjectMeta(annotations=dict.fromkeys(names.split(), example))
            for kind in row[0].split(", ") if is_setting else ["Node"]:
                assert find_mistake(kind, meta) == ""
            assert not is_setting or find_mistake("Role", meta)
