"""Tests that the names which users choose do not change how an engine's error is classified."""

import pytest

from edgekube.host.runtime.engine.messages import pull_error, start_cause


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("manifest unknown", "ImageNotFound"),
        ("requested access to the resource is denied", "ImageAccessDenied"),
        ("toomanyrequests: You have reached your pull rate limit.", "RegistryRateLimited"),
        ("x509: certificate signed by unknown authority", "RegistryUntrusted"),
        ("dial tcp: lookup registry-1.docker.io: no such host", "RegistryUnreachable"),
        ('no image found in image index for architecture "arm"', "ImageWrongArchitecture"),
        ("write /var/tmp/1: no space left on device", "ImageDiskFull"),
        ("something else", ""),
    ],
)
def test_cause_of_a_pull_error_is_the_same_for_every_image_name(message, expected):
    for name in ("web", "x509-certificate-exporter", "x509", "timeout", "denied", "unauthorized", "unknown"):
        text = f"reading manifest {name} in docker.io/library/{name}: {message}"
        assert pull_error(name, text).problem_reason == expected


def test_cause_of_a_start_error_ignores_the_command_and_the_paths():
    assert start_cause("crun: executable file `exec format error` not found in $PATH") == "CommandNotFound"
    assert start_cause('runc: error mounting "/executable file" to rootfs') == ""
