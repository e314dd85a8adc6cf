"""Tests what `edgekube uninstall` leaves in the directories that another kubelet may use."""

from edgekube.install.local import uninstall


def test_only_links_into_the_data_directory_are_removed_beside_another_kubelet(tmp_path, monkeypatch):
    own, foreign, folder = (tmp_path / name for name in ("pods", "containers", "kubelet"))
    own.symlink_to(tmp_path / "agent/logs/pods")
    foreign.symlink_to(tmp_path / "ssd")
    folder.mkdir()
    monkeypatch.setattr(uninstall, "KUBELET_FOLDERS", (own, foreign, folder))
    monkeypatch.setattr(uninstall, "OTHER_KUBELETS", (folder,))
    uninstall._remove_kubelet_folders(tmp_path / "agent")
    assert set(tmp_path.iterdir()) == {foreign, folder}
