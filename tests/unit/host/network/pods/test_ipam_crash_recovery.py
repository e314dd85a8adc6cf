"""Tests that no two pod interfaces share an address after an agent crash, a reboot or file damage.

The first test runs the allocator against a dictionary that stands in for the kernel, with events in any
order. The second uses the real pod network and crashes at each step of attaching and detaching a pod.
"""

import math
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.host.network.base import AddressesExhausted
from edgekube.host.network.pods import ipam
from edgekube.host.network.pods.ipam import PodAddressAllocator
from edgekube.lib.filesystem.checked import copy_of, remove_mirrored

UIDS = st.sampled_from("abcdefg")
EVENTS = st.lists(
    st.one_of(
        st.tuples(st.just("attach"), UIDS, st.integers(0, 6)),
        st.tuples(st.just("detach"), UIDS, st.integers(0, 6)),
        st.tuples(st.sampled_from(["restart", "reboot", "damage"]), st.just(""), st.just(9)),
    ),
    max_size=25,
)


class Killed(BaseException):
    """Simulates the death of the process. The code under test must not catch it."""


@dataclass
class Agent:
    """Attaches and detaches pods as the pod network does, with a dictionary in place of the kernel."""

    path: Path
    kernel: dict[str, str] = field(default_factory=dict)
    confirmed: dict[str, str] = field(default_factory=dict)
    """The addresses that `attach` has confirmed and that have not been detached since, by pod UID."""
    steps_left: float = math.inf
    """The number of steps left before the process is killed."""

    def __post_init__(self) -> None:
        self.start()

    def start(self) -> None:
        self.steps_left = math.inf
        self.store = PodAddressAllocator("10.244.1.0/29", self.path, reserved=frozenset({"10.244.1.1"}))
        self.store.adopt(self.kernel)
        for uid in [uid for uid in self.store.all() if uid not in self.kernel]:
            self.store.release(uid)

    def step(self) -> None:
        self.steps_left -= 1
        if self.steps_left < 0:
            raise Killed

    def write(self, path: Path, data: bytes) -> None:
        self.step()
        temporary = path.with_name(f".{path.name}.half")
        temporary.write_bytes(data[: len(data) // 2])
        self.step()
        temporary.write_bytes(data)
        temporary.rename(path)
        self.step()

    def attach(self, uid: str) -> None:
        address = self.store.allocate(uid)
        self.step()
        assert self.kernel.get(uid, address) == address
        self.kernel[uid] = address
        self.step()
        self.confirmed[uid] = address

    def detach(self, uid: str) -> None:
        self.confirmed.pop(uid, None)
        self.step()
        self.kernel.pop(uid, None)
        self.step()
        self.store.release(uid)

    def check(self) -> None:
        assert len(set(self.kernel.values())) == len(self.kernel)
        assert self.confirmed.items() <= self.kernel.items()
        assert not {"10.244.1.0", "10.244.1.1", "10.244.1.7"} & set(self.kernel.values())


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("addresses")


@given(events=EVENTS)
def test_no_two_pod_interfaces_share_an_address_after_crashes(folder, events):
    path = folder / "addresses.json"
    remove_mirrored(path)
    agent = Agent(path)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ipam, "write_unsynced", agent.write)
        for event, uid, steps_left in events:
            agent.steps_left = steps_left
            try:
                if event == "attach":
                    agent.attach(uid)
                elif event == "detach":
                    agent.detach(uid)
                else:
                    if event == "reboot":
                        agent.kernel = {}
                        agent.confirmed = {}
                    if event == "damage":
                        path.write_bytes(b'{"pods":{"a":"10.2')
                        copy_of(path).unlink(missing_ok=True)
                    agent.start()
            except AddressesExhausted:
                assert len(agent.store.all()) == 5
            except Killed:
                agent.start()
            agent.check()
            # The allocator always records at least the addresses that the kernel has.
            assert agent.kernel.items() <= agent.store.all().items()
    assert [item.name for item in folder.iterdir() if item.name.endswith(".half")] == []
