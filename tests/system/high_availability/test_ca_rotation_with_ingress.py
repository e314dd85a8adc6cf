"""Tests that the server's ingress proxy keeps serving while a CA rotation restarts the other components."""

import subprocess

import pytest

from edgekube.install.local import sandbox
from tests.support.e2e.harness import running_cluster
from tests.support.e2e.manifests import IMAGE
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(400)]
REQUEST = "timeout 10 busybox wget -qO- --header 'Host: {host}' http://10.50.0.2/"


def test_no_request_to_an_ingress_fails_during_a_ca_rotation(tmp_path):
    with running_cluster(tmp_path, name="ingress-rotation") as cluster:

        def publish(host):
            cluster.kubectl("create", "ingress", host, f"--rule={host}/*=web:80")
            request = REQUEST.format(host=host)
            eventually(lambda: cluster.inside("sh", "-c", request).stdout == "hello\n", f"{host} responds")

        script = "mkdir /w; echo hello > /w/index.html; httpd -f -p 8080 -h /w"
        cluster.kubectl("create", "deployment", "web", f"--image={IMAGE}", "--", "sh", "-c", script)
        cluster.kubectl("expose", "deployment", "web", "--port=80", "--target-port=8080")
        publish("before.example.com")
        stop = tmp_path / "stop"
        request = REQUEST.format(host="before.example.com")
        loop = f"for i in $(seq 3000); do [ -e {stop} ] && break; {request} || echo failed; sleep 0.05; done"
        handle = sandbox.find(cluster.options.run_dir, cluster.options.name)
        command = sandbox.enter(handle, ("sh", "-c", loop))
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as client:
            try:
                done = cluster.edgekube("admin", "certificate", "rotate-ca", "--overlap=0")
                assert done.returncode == 0, done.stderr
                publish("after.example.com")
            finally:
                stop.touch()
            assert set(client.stdout.read().split()) == {"hello"}
