"""Tests the blocking REST client that the CLI uses."""

import socket

import pytest

from edgekube.client.errors import KubeconfigError, Unreachable
from edgekube.client.kubeconfig import ClientConfig
from edgekube.client.rest import RestClient


def test_tls_handshake_uses_the_request_timeout_not_the_connect_timeout(monkeypatch):
    monkeypatch.setattr("edgekube.client.rest.CONNECT_SECONDS", 3600)
    with socket.create_server(("127.0.0.1", 0)) as unresponsive:
        config = ClientConfig(server=f"https://127.0.0.1:{unresponsive.getsockname()[1]}")
        with pytest.raises(Unreachable):
            RestClient(config, seconds=0.01).connect()


def test_invalid_certificate_is_reported_before_a_connection_is_opened():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        config = ClientConfig(server=f"https://127.0.0.1:{listener.getsockname()[1]}", authority=b"damaged")
        with pytest.raises(KubeconfigError, match="cannot load the kubeconfig's certificates"):
            RestClient(config).connect()
        with pytest.raises(BlockingIOError):
            listener.accept()
