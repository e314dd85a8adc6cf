"""Tests when a download that cannot proceed is reported as blocking its rollout."""

from edgekube.api.kinds.edgekube_rollouts_v1 import StagedRolloutStatus, WaveStatus
from edgekube.server.controllers.rollouts.blocked_downloads import with_blocked_download
from tests.support.rollout_states import stored
from tests.support.tables import cases


@cases(
    "phase, wave, expected",
    {
        "current wave": ("Progressing", "rest", "Blocked"),
        "finished wave": ("Progressing", "canary", "Progressing"),
        "paused": ("Paused", "rest", "Paused"),
    },
)
def test_download_blocks_only_a_rollout_that_waits_for_it(phase, wave, expected):
    waves = (WaveStatus(name="canary", phase="Complete"), WaveStatus(name="rest", phase="Updating"))
    nodes = stored("a", "Waiting", reason="DownloadBlocked", wave=wave)
    status = StagedRolloutStatus(phase=phase, waves=waves, **nodes)
    assert with_blocked_download(status, [], pushed=[]).phase == expected
