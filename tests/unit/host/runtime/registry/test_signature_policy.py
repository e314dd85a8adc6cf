"""Tests which images need a signature."""

import json

import pytest

from edgekube.host.runtime.base import ImagePullError
from edgekube.host.runtime.registry.signature_policy import read_policy
from edgekube.lib.oci.reference import parse_reference


def test_most_specific_scope_applies(tmp_path):
    file = tmp_path / "policy.json"
    with pytest.raises(ImagePullError, match="cannot read"):
        read_policy(file)
    default = {"default": [{"type": "insecureAcceptAnything"}]}
    file.write_text(json.dumps(default))
    assert read_policy(file).accepts_everything
    scopes = [
        "r.a.org:5/team/app:1",
        "r.a.org:5/team/app",
        "r.a.org:5/team",
        "r.a.org:5",
        "*.a.org",
        "*.org",
        "",
    ]
    for start, expected in enumerate([*scopes, "insecureAcceptAnything"]):
        rules = {scope: [{"type": scope}] for scope in ("r.a.org:5/te", *scopes[start:])}
        file.write_text(json.dumps(default | {"transports": {"docker": rules}}))
        assert read_policy(file).requirements(parse_reference(scopes[0])) == {expected}
        assert not read_policy(file).accepts_everything
