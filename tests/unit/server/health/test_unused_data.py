"""Tests the size limit of the data that no app uses."""

from edgekube.server.health.unused_data import find_excess, find_kept_data
from tests.support.controllers.local_volumes import TIME, volume


def test_set_aside_and_retained_data_share_a_fifth_of_each_disk():
    live = volume(reports={"a": {"usedBytes": 500, "setAsideBytes": 150, "diskBytes": 1000}})
    reports = {"a": {"usedBytes": 100, "diskBytes": 1000}, "b": {"diskBytes": 400}}
    deleted = volume(retention={"since": TIME}, reports=reports)
    for volumes, nodes in (([live], []), ([deleted], ["b"]), ([live, deleted], ["a", "b"])):
        assert [each.subject.name for each in find_excess(volumes, "ab")] == nodes


def test_data_that_only_the_owner_may_delete_is_named_on_a_full_node():
    reports = {"a": {"usedBytes": 10**8}, "b": {"hasCopy": True}}
    live = volume(reports=reports)
    deleted = volume(retention={"since": TIME}, reports=reports)
    assert not list(find_kept_data([live], "a"))
    found = list(find_kept_data([live, deleted], "b"))
    assert [each.reason for each in found] == ["UnusedDataOnFullNode", "CopiesOnFullNode"]
    assert all("use 100 MB" in each.message for each in found)
