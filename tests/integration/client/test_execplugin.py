"""Tests the credential plugins of a kubeconfig."""

import json

import pytest

from edgekube.client.errors import KubeconfigError
from edgekube.client.execplugin import run_plugin


def test_exec_plugin_returns_credentials_or_raises_kubeconfig_error(tmp_path):
    script = tmp_path / "plug"
    status = {"status": {"token": "t0", "clientCertificateData": "C", "clientKeyData": "K"}}
    script.write_text(
        f'#!/bin/sh\n[ "$WHO" = me ] && [ -n "$KUBERNETES_EXEC_INFO" ] && echo \'{json.dumps(status)}\'\n'
    )
    script.chmod(0o755)
    plugin = {"command": "./plug", "env": [{"name": "WHO", "value": "me"}]}
    assert run_plugin(plugin, {}, folder=tmp_path) == {
        "token": "t0",
        "client-certificate-data": "Qw==",
        "client-key-data": "Sw==",
    }
    with pytest.raises(KubeconfigError, match="plug"):
        run_plugin({"command": "./plug"}, {}, folder=tmp_path)
    with pytest.raises(KubeconfigError, match="get one"):
        run_plugin({"command": "./none", "installHint": "get one"}, {}, folder=tmp_path)
    with pytest.raises(KubeconfigError, match="no ExecCredential"):
        run_plugin({"command": "/bin/echo", "args": ["hi"]}, {}, folder=tmp_path)
