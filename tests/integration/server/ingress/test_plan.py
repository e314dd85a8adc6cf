"""Tests that the real HAProxy accepts the rendered configuration."""

import shutil
import subprocess

from edgekube.server.ingress.haproxy import ProxyOptions, certificate_list, render
from edgekube.server.ingress.plan import plan
from tests.support.ingress.objects import ingress, ingress_inputs, rule, to

REDIRECT = "ingress.kubernetes.io/ssl-redirect"


def test_real_haproxy_accepts_rendered_configuration(tmp_path):
    program = shutil.which("haproxy")
    assert program, "apt install haproxy"
    rules = (
        rule(
            "a.b.c",
            ("/", "Prefix", to()),
            ("/x/y", "Prefix", to(port="x")),
            ("/~!$&()*+,;=:@%-.", "Exact", to("gone")),
        ),
        rule("*.b.c", ("/", "ImplementationSpecific", to())),
        rule("", ("/only", "Prefix", to())),
    )
    options = ProxyOptions(directory=tmp_path, http="127.0.0.1:80", https="127.0.0.1:18443")
    (tmp_path / "certificates.list").write_text("")
    for default in (None, to()):
        table = plan(ingress_inputs(ingress(*rules, default=default, annotations={REDIRECT: "true"})))
        (tmp_path / "haproxy.cfg").write_text(render(table, options))
        result = subprocess.run(
            [program, "-c", "-f", tmp_path / "haproxy.cfg"],
            capture_output=True,
            text=True,
            timeout=20,
            check=False,
        )
        assert result.returncode == 0, result.stderr
        assert "WARNING" not in result.stderr
    assert certificate_list(table) == "\n"
