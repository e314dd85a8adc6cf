"""Tests how the installation saves the proxy's settings."""

from edgekube.install.proxy_variables import plan_proxy_variables


def test_proxy_is_saved_once_in_a_private_file_that_keeps_its_other_lines(tmp_path):
    file = tmp_path / "etc/default/edgekube"
    file.parent.mkdir(parents=True)
    file.write_text("HTTPS_PROXY=old\nNO_PROXY=nas")
    environment = {"https_proxy": "http://shop:pa$$@proxy:3128"}
    assert plan_proxy_variables({}, tmp_path) == []
    for step in plan_proxy_variables(environment, tmp_path):
        step.apply()
    assert file.read_text() == "NO_PROXY=nas\nHTTPS_PROXY='http://shop:pa$$@proxy:3128'\n"
    assert file.stat().st_mode & 0o777 == 0o600
    assert plan_proxy_variables(environment, tmp_path) == []
