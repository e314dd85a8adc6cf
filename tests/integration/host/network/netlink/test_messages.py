"""Tests netlink messages against a real kernel."""

import uuid
from pathlib import Path

import pytest

from edgekube.host.network import netns
from edgekube.host.network.base import NetworkError
from edgekube.host.network.netlink.messages import (
    NetfilterSocket,
    NetlinkError,
)
from edgekube.host.network.nftables import expressions as nft
from edgekube.host.network.nftables.transaction import ADDRESS, Transaction, encode
from edgekube.lib.process.namespaces import is_namespace


@pytest.fixture
def kernel(namespace):
    """Provide a netfilter socket in a new network namespace."""
    with NetfilterSocket(buffer=1 << 20) as netlink:
        yield netlink


@pytest.mark.root
class TestTransaction:
    def test_failed_nftables_transaction_names_each_rejected_message_and_changes_nothing(self, kernel):
        change = Transaction("t")
        change.add_table()
        change.add_chain("a")
        change.add_rule("missing", nft.jump("a"))
        change.add_rule("a", nft.jump("missing"))
        change.delete_set("absent")
        change.add_chain("b")
        with pytest.raises(NetlinkError) as caught:
            change.commit(kernel)
        expected = "nftables t: rule in missing, rule in a, delete set absent: No such file or directory"
        assert str(caught.value) == expected
        # The table was not created, and the socket still works for the next transaction.
        deletion = Transaction("t")
        deletion.delete_table()
        with pytest.raises(NetlinkError, match="delete table t: No such file"):
            deletion.commit(kernel)
        valid = Transaction("t")
        valid.add_table()
        valid.add_chain("a")
        assert valid.commit(kernel) == len(encode([valid]))

    def test_large_nftables_element_list_is_split_across_messages(self, kernel):
        change = Transaction("t")
        change.add_table()
        change.add_set("s", [ADDRESS])
        change.add_elements("s", [number.to_bytes(4, "big") for number in range(2000)])
        assert len(change.steps) == 2 + 4
        assert change.commit(kernel) > 0
        deletion = Transaction("t")
        deletion.delete_elements("s", [number.to_bytes(4, "big") for number in range(2000)])
        assert deletion.commit(kernel) > 0
        with pytest.raises(NetlinkError, match="elements of s"):
            deletion.commit(kernel)

    def test_empty_nftables_transaction_sends_nothing(self, kernel):
        assert Transaction("t").commit(kernel) == 0


@pytest.mark.root
class TestNamespaces:
    def test_creating_and_removing_network_namespace_is_idempotent(self):
        path = Path(f"/run/netns/ekt-{uuid.uuid4().hex[:8]}")
        assert not is_namespace(path)
        netns.remove(path)
        netns.create(path)
        inode = path.stat().st_ino
        netns.create(path)
        assert path.stat().st_ino == inode
        assert netns.run_inside(path, lambda: Path("/proc/thread-self/ns/net").stat().st_ino) == inode
        assert Path("/proc/self/ns/net").stat().st_ino != inode
        netns.remove(path)
        assert not path.exists()

    def test_running_code_in_a_network_namespace_raises_network_error_if_the_path_is_not_a_namespace(
        self, tmp_path
    ):
        (tmp_path / "no-namespace").touch()
        with pytest.raises(NetworkError, match="setns"):
            netns.run_inside(tmp_path / "no-namespace", lambda: None)
