"""Tests `edgekube install` on a booted Debian machine that can reach only an HTTP proxy."""

import contextlib
import os
import subprocess

import pytest

from tests.support.machines.bundles import current_package
from tests.support.machines.images import RUNTIME, Image
from tests.support.machines.nspawn import LAPTOP, Lan
from tests.support.site_proxies import PASSWORD, proxy_commands

pytestmark = pytest.mark.timeout(900)


def test_node_joins_with_the_right_password_and_can_later_connect_directly(tmp_path):
    with Lan(f"wss{os.getpid()}") as lan, contextlib.ExitStack() as stack:
        server = lan.create("pi1", Image("trixie", RUNTIME), host=11, repository=False)
        node = lan.create("pi2", Image("trixie", RUNTIME), host=12, repository=False)
        package = current_package()
        for machine in (server, node):
            machine.put(package, "/srv/edgekube.deb")
            machine.start()
            machine.run("systemctl disable --now docker-registry mosquitto; dpkg --install /srv/edgekube.deb")
        for command in proxy_commands(tmp_path, [server.address]):
            process = stack.enter_context(subprocess.Popen(lan.command(command), stdout=subprocess.DEVNULL))
            stack.callback(process.kill)
        server.run(f"edgekube install server --websocket-port 6480 --websocket-proxies {LAPTOP} --wait 3m")
        node.run(f"ip route add prohibit {server.address} && ip rule add dport 443 to {LAPTOP} prohibit")
        node.run("cat > token", stdin=server.run("edgekube token add"))
        install = f"edgekube install agent --server wss://{LAPTOP} --token-file token"

        output = node.run(f"HTTPS_PROXY=http://shop:mistyped@{LAPTOP}:3128 {install} 2>&1")
        node.wait_until("edgekube status -o json | grep 'refused the connection'", seconds=60)
        output += node.attempt("edgekube status").stdout + node.journal()
        print(output)
        assert "mistyped" not in output

        node.run(f"HTTPS_PROXY=http://shop:{PASSWORD}@{LAPTOP}:3128 {install} --wait 2m")
        server.wait_until("edgekube get node pi2 | grep -w Ready")
        status = node.attempt("edgekube status -o json").stdout
        assert "BrokerUnreachable" not in status
        assert "WebSocketFailing" not in status

        # HTTPS_PROXY stays set, but it does not apply to an https:// URL.
        stack.close()
        node.run(f"ip route delete prohibit {server.address}")
        node.run(f"edgekube config set server=https://{server.address}:6443")
        server.wait_until(f"ss -Htn state established 'sport = :8883' | grep {node.address}")
