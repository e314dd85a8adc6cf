"""Tests which SSH ports a node offers. The tests of the API server and the CLI cover the stream itself."""

import pytest

from edgekube.agent.kubelet.status.node_status import node_labels
from edgekube.config.kubelet import KubeletConfig
from edgekube.config.node_options import ports
from edgekube.testing.board import FakeBoard
from tests.support.kubelet.streams import Pipe, serve


async def test_kubelet_refuses_a_port_other_than_22_by_default(harness):
    harness.start()
    pipe = Pipe()
    await serve(harness, pipe, kind="nodessh", port=10250)
    assert pipe.status()["code"] == 403
    assert "ssh-ports is 22" in pipe.status()["message"]


@pytest.mark.parametrize(("flag", "label"), [("2222,22", "2222"), ("none", None), ("", None)])
def test_label_shows_the_first_allowed_port(tmp_path, flag, label):
    config = KubeletConfig(node_name="pi", node_ip="", data_dir=tmp_path, ssh_ports=ports(flag))
    assert node_labels(FakeBoard().facts(), config).get("edgekube.io/ssh-port") == label


@pytest.mark.parametrize("flag", ["0", "65536", "ssh", "22,none"])
def test_invalid_port_list_is_refused(flag):
    with pytest.raises(ValueError, match="between 1 and 65535"):
        ports(flag)
