"""The blocking client of the command line."""

import socket

import pytest

from edgekube.client.errors import Unreachable
from edgekube.client.kubeconfig import ClientConfig
from edgekube.client.rest import RestClient


def test_a_handshake_has_the_time_of_a_request_not_that_of_connecting(monkeypatch):
    monkeypatch.setattr("edgekube.client.rest.CONNECT_SECONDS", 3600)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        config = ClientConfig(server=f"https://127.0.0.1:{silent.getsockname()[1]}")
        with pytest.raises(Unreachable):
            RestClient(config, seconds=0.01).connect()
