"""Tests which objects become a part of a revision."""

import msgspec

from edgekube.api.types import core_v1
from edgekube.server.controllers.rollouts.contents.originals import copied_uses, override_entry


def test_every_reference_is_copied_except_for_credentials_of_the_node_and_the_cluster():
    container = {
        "name": "main",
        "env": [{"name": "A", "valueFrom": {"secretKeyRef": {"name": "key", "key": "a"}}}],
        "envFrom": [{"secretRef": {"name": "edgekube-backups"}}],
        "volumeMounts": [{"name": "one", "mountPath": "/a", "subPath": "a"}],
    }
    projected = [{"configMap": {"name": "kube-root-ca.crt"}}, {"secret": {"name": "projected"}}]
    spec = {
        "containers": [container],
        "initContainers": [{"name": "init", "envFrom": [{"configMapRef": {"name": "init"}}]}],
        "imagePullSecrets": [{"name": "pull"}],
        "volumes": [
            {"name": "one", "secret": {"secretName": "sub-path"}},
            {"name": "many", "projected": {"sources": projected}},
        ],
    }
    uses = copied_uses("kube-system", msgspec.convert(spec, core_v1.PodSpec))
    assert {use.source: use.is_read_once for use in uses} == {
        "ConfigMap/init": True,
        "Secret/key": True,
        "Secret/sub-path": True,
        "Secret/projected": False,
    }


def test_backup_key_cannot_be_an_override():
    def entry(name):
        annotations = {"edgekube.io/overrides": "login", "edgekube.io/for-node": "pi"}
        meta = {"name": name, "namespace": "kube-system", "annotations": annotations}
        return override_entry(msgspec.convert({"metadata": meta}, core_v1.Secret))

    assert (entry("other"), entry("edgekube-backups")) == ("Secret/login/node/pi", "")
