"""Tests how the annotations of claims and the parameters of a class combine."""

from msgspec.structs import replace

from edgekube.server.controllers.volumes.local_volumes.settings import with_settings
from tests.support.controllers.local_volumes import (
    CLAIM,
    pod,
    state,
    storage_class,
)
from tests.support.tables import cases


def claim(settings):
    annotations = {f"edgekube.io/{name}": value for name, value in settings.items()}
    return replace(CLAIM, metadata=replace(CLAIM.metadata, annotations=annotations))


@cases(
    "own, sibling, parameters, expected",
    {
        "nothing": ({}, {}, {}, (1, 300)),
        "claim": ({"copies": "3", "copy-interval": "10s"}, {}, {}, (3, 10)),
        "claim before all others": ({"copies": "1"}, {"copies": "3"}, {"copies": "3"}, (1, 300)),
        "other claim of the pod": ({}, {"copies": "3", "copy-interval": "1h"}, {}, (3, 3600)),
        "other claim cannot reduce": ({}, {"copies": "1"}, {"copies": "3"}, (3, 300)),
        "shortest interval": ({}, {"copy-interval": "1h"}, {"copyInterval": "10s"}, (1, 10)),
        "invalid value": ({"copies": "two"}, {}, {}, (2, 60)),
        "misspelled annotation": ({"copys": "2"}, {}, {}, (2, 60)),
        "misspelled parameter": ({}, {}, {"copys": "2"}, (2, 60)),
        "deleted claim": (None, {}, {}, (2, 60)),
    },
)
def test_settings_apply_and_a_mistake_keeps_the_protection(own, sibling, parameters, expected):
    found = state(
        claim=None if own is None else claim(own),
        pods=[pod()],
        sibling_claims=[claim(sibling)],
        storage_class=storage_class(parameters=parameters),
    )
    spec = with_settings(found, found.spec)
    assert (spec.copies, spec.copy_interval_seconds) == expected


def test_only_the_annotation_allows_a_conversion():
    for value, expected in (("true", True), ("false", False)):
        found = state(
            claim=claim({"allow-conversion": value}), pods=[pod()], storage_class=storage_class(parameters={})
        )
        spec = with_settings(found, found.spec)
        assert (spec.allows_conversion, spec.copies) == (expected, 1)


@cases(
    "own, pods, copies",
    {
        "running pod": ({}, [pod()], 1),
        "no pod": ({}, [], 2),
        "terminating pod": ({}, [pod(is_deleted=True)], 2),
        "pod that waits for a deleted claim": ({}, [pod("", phase="Pending")], 2),
        "own annotation": ({"copies": "1"}, [], 1),
    },
)
def test_inherited_protection_outlasts_the_deletion_of_the_app(own, pods, copies):
    found = state(claim=claim(own), pods=pods, storage_class=storage_class())
    assert with_settings(found, found.spec).copies == copies


@cases("is_ephemeral, is_protected", {"lasting": (False, True), "ephemeral": (True, False)})
def test_backups_protect_only_a_volume_that_outlives_its_pod(is_ephemeral, is_protected):
    found = state(claim=claim({"copies": "1"}), has_backups=True)
    assert with_settings(found, replace(found.spec, is_ephemeral=is_ephemeral)).is_protected is is_protected
