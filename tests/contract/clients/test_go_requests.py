"""Replays protobuf requests recorded from kube-controller-manager v1.34.3 (client-go).

The responses are compared with those that kube-apiserver gave to the same requests.
"""

import json
import re
import ssl
from base64 import b64decode
from pathlib import Path

import aiohttp

HEADERS = {"Authorization": "Bearer admin-token", "Content-Type": "application/vnd.kubernetes.protobuf"}
GENERATED_FIELDS = ("name", "uid", "resourceVersion", "creationTimestamp", "managedFields")


def comparable(response):
    """Return an object without server-generated fields and without null or empty strings.

    Clients treat null and "" as absent.
    """
    metadata = {name: value for name, value in response["metadata"].items() if name not in GENERATED_FIELDS}
    text = re.sub(r"kube-api-access-\w+", "token", json.dumps({**response, "metadata": metadata}))
    return json.loads(text, object_hook=lambda tree: {k: v for k, v in tree.items() if v not in (None, "")})


async def test_recorded_protobuf_requests_create_the_same_objects_as_in_kube_apiserver(cluster):
    context = ssl.create_default_context(cadata=cluster.ca.certificate.decode())
    async with aiohttp.ClientSession(cluster.url, headers=HEADERS) as session:
        for recorded in json.loads(Path(__file__).with_name("go_requests.json").read_text()):
            async with session.post(
                recorded["path"], data=b64decode(recorded["protobuf"]), ssl=context
            ) as response:
                assert comparable(await response.json()) == comparable(recorded["answer"])
