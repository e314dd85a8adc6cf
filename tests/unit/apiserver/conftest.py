"""Fixtures that run an API server on an in-memory store and call it in the same process."""

from tests.support.apiserver.extension_server import extended, wardle
from tests.support.apiserver.fixtures import (
    account,
    api,
    config_map,
    deployment,
    lan_address,
    make_server,
    pod,
    server_config,
    signing_key,
    start,
    store,
)
from tests.support.apiserver.webhook_server import webhooks

__all__ = [
    "account",
    "api",
    "config_map",
    "deployment",
    "extended",
    "lan_address",
    "make_server",
    "pod",
    "server_config",
    "signing_key",
    "start",
    "store",
    "wardle",
    "webhooks",
]
