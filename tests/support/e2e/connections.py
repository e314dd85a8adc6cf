"""Keeps connections to API servers open, because a TLS handshake costs ten times as much as a request."""

import contextlib
import select
import threading
import time

from edgekube.api.errors import NotFound
from edgekube.client.rest import RestClient

MAX_IDLE_SECONDS = 5.0
"""An older connection is not used again, because the server could close it just as a request is sent."""


class ReusableClient(RestClient):
    """A client that detects when the server has closed its connection."""

    used_at = 0.0
    _socket = None

    def connect(self):
        self._socket = super().connect()
        return self._socket

    def is_stale(self):
        if self._socket is None or self._socket.fileno() < 0:
            return True
        poller = select.poll()
        poller.register(self._socket, select.POLLIN)
        return bool(poller.poll(0)) or time.monotonic() - self.used_at > MAX_IDLE_SECONDS


class Connections:
    """One client for each thread and kubeconfig."""

    def __init__(self):
        self._clients = {}

    @contextlib.contextmanager
    def client(self, config, *, seconds):
        """Replace `with RestClient(...)`. The connection stays open unless the request fails."""
        key = (threading.get_ident(), repr(tuple(config)))
        client = self._clients.setdefault(key, ReusableClient(config, seconds=seconds))
        if client.is_stale():
            client.close()
        try:
            yield client
        except BaseException as error:
            # In a lab with several servers, the next connection may reach a healthy server.
            if not isinstance(error, NotFound):
                client.close()
            raise
        finally:
            client.used_at = time.monotonic()

    def close(self):
        for client in self._clients.values():
            client.close()
