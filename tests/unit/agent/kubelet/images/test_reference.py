"""Tests the validation of image references."""

from edgekube.agent.kubelet.images.reference import invalid_reference_reason


def test_very_long_image_reference_is_refused_before_it_is_matched():
    assert invalid_reference_reason("a/" * 100 + "a") == ""
    assert "longer than 1024 characters" in invalid_reference_reason("a/" * 1000 + "a")
