"""The supervisor expands the node name in its file names as a worker does."""

from __future__ import annotations

import socket

import pytest

from tests.support.scene import OpenScene


@pytest.mark.full
@pytest.mark.parametrize(("name", "expanded"), [("w@%%h", "w@%h"), ("w", f"w@{socket.gethostname()}")])
def test_pid_file_name_expands_node_name(open_scene: OpenScene, name: str, expanded: str) -> None:
    scene = open_scene("sqlite")
    with scene.worker(arguments=["-n", name, "--processes", "1", f"--pidfile={scene.folder}/%p.pid"]):
        assert [file.name for file in scene.folder.glob("*.pid")] == [f"{expanded}.pid"]
