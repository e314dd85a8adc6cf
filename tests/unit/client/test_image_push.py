"""Tests when a push counts as stored."""

from unittest.mock import Mock

import msgspec
import pytest

from edgekube.api.edge.pushed_images import ImageCopy, PushedImage
from edgekube.client.image_push import TooFewCopies, wait_for_copies
from tests.support.tables import cases

STORED = ImageCopy(server="a", observed_generation=2, digest="new")
MISSING = ImageCopy(server="b", observed_generation=2)


def wait(copies):
    tree = {
        "metadata": {"name": "app", "namespace": "shop", "generation": 2},
        "spec": {"image": "app:1", "digest": "new"},
        "status": {"copies": copies},
    }
    return wait_for_copies(
        Mock(request=lambda *_: msgspec.json.encode(tree)), msgspec.convert(tree, PushedImage), deadline=0
    )


@cases(
    "copies",
    {
        "no report": [],
        "half of the servers": [STORED, MISSING],
        "another digest": [ImageCopy(server="a", observed_generation=2, digest="old")],
        "report of an earlier push": [ImageCopy(server="a", observed_generation=1, digest="new")],
    },
)
def test_push_succeeds_only_when_most_servers_store_it(copies):
    with pytest.raises(TooFewCopies):
        wait(copies)
    assert wait([*copies, STORED, STORED])
