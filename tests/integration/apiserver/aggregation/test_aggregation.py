"""Tests an APIService whose endpoints are in a network namespace."""

import socket

from edgekube.apiserver.aggregation.availability import AvailabilityProber
from edgekube.apiserver.aggregation.extension_server import extension_server_of
from edgekube.apiserver.dialer.service_dialer import ServiceDialer
from tests.support.apiserver.extension_server import (
    api_service,
)


async def test_api_service_stays_available_despite_one_failed_discovery_request_or_dead_endpoint(
    extended, wardle, lan_address
):
    with socket.create_server((lan_address, 0)) as closed:
        port = closed.getsockname()[1]
    await extended.post(
        "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices",
        {
            "metadata": {"name": "a-dead", "labels": {"kubernetes.io/service-name": "wardle"}},
            "addressType": "IPv4",
            "ports": [{"name": "", "port": port}],
            "endpoints": [{"addresses": [lan_address]}],
        },
    )
    storage = extended.server.services.registry.storage
    prober = AvailabilityProber(storage, ServiceDialer(storage, None), wardle.proxy)
    wardle.discovery_failures = 1
    found = await prober.probe(extension_server_of(api_service(caBundle=wardle.bundle)))
    assert found.reason == "Passed", found.message
