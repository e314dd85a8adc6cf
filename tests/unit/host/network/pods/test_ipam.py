"""Tests that the pod address allocator never assigns an address twice, even across crashes."""

import os
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.host.network.base import AddressesExhausted
from edgekube.host.network.pods import ipam
from edgekube.host.network.pods.ipam import PodAddressAllocator
from edgekube.lib.filesystem.checked import copy_of, remove_mirrored
from tests.support.file_damage import DAMAGES, each_damage
from tests.support.simulation.disks import PageCache, revert

UIDS = st.sampled_from([f"uid-{number}" for number in range(8)])
STEPS = st.lists(st.tuples(st.sampled_from(["allocate", "release", "restart", "crash"]), UIDS), max_size=30)


class AgentCrash(Exception):
    """Simulates the death of the agent. Its unsynced writes are kept."""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("addresses")


def open_allocator(path: Path) -> PodAddressAllocator:
    return PodAddressAllocator("10.244.1.0/29", path, reserved=frozenset({"10.244.1.1"}))


@given(steps=STEPS, written=st.booleans())
def test_pod_address_is_never_allocated_twice(folder, steps, written):
    path = folder / "addresses.json"
    remove_mirrored(path)
    store = open_allocator(path)
    allocated: dict[str, str] = {}
    real = ipam.write_unsynced

    def cut(*arguments):
        if written:
            real(*arguments)
        raise AgentCrash

    for step, uid in steps:
        if step == "release":
            store.release(uid)
            allocated.pop(uid, None)
            continue
        if step == "restart":
            store = open_allocator(path)
        with pytest.MonkeyPatch.context() as patch:
            if step == "crash":
                patch.setattr(ipam, "write_unsynced", cut)
            try:
                address = store.allocate(uid)
            except AddressesExhausted:
                assert len(store.all()) == 5
                continue
            except AgentCrash:
                # The caller never received the address. After the restart it is either allocated or free.
                patch.undo()
                store = open_allocator(path)
                continue
        assert allocated.setdefault(uid, address) == address
        assert len(set(allocated.values())) == len(allocated)
        assert address not in {"10.244.1.0", "10.244.1.1", "10.244.1.7"}
    assert dict(open_allocator(path).all()) == dict(store.all())
    assert allocated.items() <= store.all().items()


def test_pod_ip_allocator_replaces_its_saved_state_with_the_addresses_found_in_the_kernel(tmp_path):
    store = open_allocator(tmp_path / "a.json")
    store.allocate("a")
    store.allocate("b")
    store.adopt({"c": "10.244.1.2", "b": "10.244.1.3"})
    assert dict(open_allocator(tmp_path / "a.json").all()) == {"c": "10.244.1.2", "b": "10.244.1.3"}


def test_corrupted_pod_address_file_is_treated_as_empty(tmp_path):
    path = tmp_path / "a.json"
    for content in (b"", b"[]", b"\xff", b'{"pods":{"a":1}}'):
        path.write_bytes(content)
        assert open_allocator(path).all() == {}


def test_existing_pods_keep_their_addresses_after_pod_cidr_changes(tmp_path):
    path = tmp_path / "a.json"
    assert PodAddressAllocator("10.9.0.0/24", path).allocate("old") == "10.9.0.1"
    store = open_allocator(path)
    assert store.allocate("old") == "10.9.0.1"
    assert store.allocate("new").startswith("10.244.1.")


@pytest.mark.parametrize("damage", DAMAGES)
def test_pods_keep_their_addresses_when_either_file_is_damaged(tmp_path, damage):
    path = tmp_path / "addresses.json"
    allocator = PodAddressAllocator("10.244.1.0/24", path)
    allocated = {uid: allocator.allocate(uid) for uid in "abc"}
    for file in (*tmp_path.rglob(path.name), path):
        damage(file)
        assert PodAddressAllocator("10.244.1.0/24", path).all() == allocated


def test_pods_keep_their_addresses_after_damage_at_any_offset(tmp_path):
    path = tmp_path / "addresses.json"
    address = open_allocator(path).allocate("a")
    for file in (path, copy_of(path)):
        for damage in each_damage(file):
            assert open_allocator(path).all() == {"a": address}, damage


def test_synced_addresses_survive_a_power_cut_that_also_destroys_either_file(tmp_path, monkeypatch):
    cache = PageCache()
    monkeypatch.setattr(os, "fsync", cache.fsync)
    path = tmp_path / "addresses.json"
    allocator = open_allocator(path)
    address = allocator.allocate("a")
    allocator.sync()
    durable = cache.durable_contents(tmp_path)
    for file in durable:
        revert(tmp_path, durable | {file: b""})
        assert open_allocator(path).all() == {"a": address}, file
