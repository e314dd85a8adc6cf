"""Notifications of changes to nftables rules, whichever program makes them (NFNLGRP_NFTABLES)."""

import asyncio
import logging
import socket
import struct
from collections.abc import Callable
from typing import Self

from pyroute2.netlink import NETLINK_ADD_MEMBERSHIP, NETLINK_NETFILTER, SOL_NETLINK
from pyroute2.netlink.nfnetlink import NFNL_SUBSYS_NFTABLES, NFNLGRP_NFTABLES
from pyroute2.netlink.nfnetlink.nftsocket import NFT_MSG_NEWGEN

from edgekube.network.netlink.socket_filter import attach_filter

log = logging.getLogger(__name__)

_GENERATION = struct.pack("=H", NFNL_SUBSYS_NFTABLES << 8 | NFT_MSG_NEWGEN)
_FILTER = (
    (0x28, 0, 0, 4),  # Load the message's type,
    (0x15, 0, 1, int.from_bytes(_GENERATION, "big")),
    (0x06, 0, 0, 0xFFFF),  # take the one that ends a batch,
    (0x06, 0, 0, 0),  # and leave out all that tell of its tables, rules and elements.
)
_READ = 1 << 12


class RulesetMonitor:
    """
    Calls `changed` after each committed batch in the network namespace of the thread that makes it, ours too.

    A kernel without netfilter has nothing to tell: it never does.
    """

    def __init__(self, changed: Callable[[], None]) -> None:
        self._changed = changed
        self._socket: socket.socket | None = None

    async def __aenter__(self) -> Self:
        kind = socket.SOCK_RAW | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK
        try:
            made = socket.socket(socket.AF_NETLINK, kind, NETLINK_NETFILTER)
        except OSError as error:
            log.warning("changes of packet rules cannot be followed: %s", error.strerror)
            return self
        self._socket = made
        # Without an address of its own the kernel takes it for the sender's and leaves it out.
        made.bind((0, 0))
        attach_filter(made, _FILTER)
        made.setsockopt(SOL_NETLINK, NETLINK_ADD_MEMBERSHIP, NFNLGRP_NFTABLES)
        asyncio.get_running_loop().add_reader(made.fileno(), self._read, made)
        return self

    async def __aexit__(self, *_error: object) -> None:
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket.fileno())
            self._socket.close()

    def _read(self, made: socket.socket) -> None:
        while True:
            try:
                made.recv(_READ)
            except BlockingIOError:
                break
            except OSError:
                # Some were lost (ENOBUFS): as good as one.
                continue
        self._changed()
