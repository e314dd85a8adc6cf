"""Fixtures that run an API server on an in-memory store and call it in the same process."""

from tests.support.apiserver.fixtures import (
    account,
    api,
    config_map,
    deployment,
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
    "make_server",
    "pod",
    "server_config",
    "signing_key",
    "start",
    "store",
    "webhooks",
]
