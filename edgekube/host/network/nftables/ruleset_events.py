"""Watches for changes to nftables rules by any program (netlink group NFNLGRP_NFTABLES)."""

import asyncio
import logging
import socket
import struct
from collections.abc import Callable
from typing import Self

from pyroute2.netlink import NETLINK_ADD_MEMBERSHIP, NETLINK_NETFILTER, SOL_NETLINK
from pyroute2.netlink.nfnetlink import NFNL_SUBSYS_NFTABLES, NFNLGRP_NFTABLES
from pyroute2.netlink.nfnetlink.nftsocket import NFT_MSG_NEWGEN

from edgekube.host.network.netlink.socket_filter import attach_filter

log = logging.getLogger(__name__)

_GENERATION = struct.pack("=H", NFNL_SUBSYS_NFTABLES << 8 | NFT_MSG_NEWGEN)
_FILTER = (
    (0x28, 0, 0, 4),  # Load the message type.
    (0x15, 0, 1, int.from_bytes(_GENERATION, "big")),
    (0x06, 0, 0, 0xFFFF),  # Accept the message that ends a batch.
    (0x06, 0, 0, 0),  # Drop the messages about individual tables, rules and elements.
)
_READ_BYTES = 1 << 12


class RulesetMonitor:
    """Calls `changed` after any program, including edgekube, commits an nftables transaction.

    It watches the network namespace of the thread that enters the context. On a kernel without netfilter,
    `changed` is never called.
    """

    def __init__(self, changed: Callable[[], None]) -> None:
        self._changed = changed
        self._socket: socket.socket | None = None

    async def __aenter__(self) -> Self:
        kind = socket.SOCK_RAW | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK
        try:
            sock = socket.socket(socket.AF_NETLINK, kind, NETLINK_NETFILTER)
        except OSError as error:
            log.warning("cannot watch for changes to nftables rules: %s", error.strerror)
            return self
        self._socket = sock
        # The kernel would mistake an unbound socket for the sender and send it no notifications.
        sock.bind((0, 0))
        attach_filter(sock, _FILTER)
        sock.setsockopt(SOL_NETLINK, NETLINK_ADD_MEMBERSHIP, NFNLGRP_NFTABLES)
        asyncio.get_running_loop().add_reader(sock.fileno(), self._read, sock)
        return self

    async def __aexit__(self, *_error: object) -> None:
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket.fileno())
            self._socket.close()

    def _read(self, sock: socket.socket) -> None:
        while True:
            try:
                sock.recv(_READ_BYTES)
            except BlockingIOError:
                break
            except OSError:
                # Notifications were lost (ENOBUFS), which also means that the rules changed.
                continue
        self._changed()
