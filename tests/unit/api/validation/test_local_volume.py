"""Test the validation of LocalVolumes."""

import json

import pytest

from edgekube.api.errors import BadRequest, Invalid
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.client.base import ApiRequest

PRIMARY = {"node": "n1", "path": "/data/pv1_a_b", "role": "Primary"}


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({"epoch": 0}, "spec.epoch.*greater than or equal to 1"),
        ({"copies": 0}, "spec.copies.*greater than or equal to 1"),
        ({"placements": [PRIMARY | {"path": "data/pv1_a_b"}]}, "must be an absolute path"),
        ({"placements": [PRIMARY | {"path": "/etc"}]}, "path.*starts with pv1_"),
        ({"placements": [PRIMARY, PRIMARY | {"node": "n2"}]}, "only one primary"),
        ({"placements": [PRIMARY, PRIMARY | {"role": "Deleted"}]}, "only one placement"),
        ({"placements": [PRIMARY | {"role": "Other"}]}, "role"),
        ({"request": {"id": "", "action": "Move"}}, "spec.request.id"),
    ],
)
async def test_invalid_local_volume_is_refused_with_the_name_of_the_field(api_transport, change, error):
    def create(spec):
        body = json.dumps({"metadata": {"name": "pv1"}, "spec": spec}).encode()
        return api_transport.do(ApiRequest(verb="create", resource=LOCAL_VOLUMES, body=body))

    valid = {"placements": [PRIMARY]}
    with pytest.raises((Invalid, BadRequest), match=error):
        await create(valid | change)
    await create(valid)
