"""Placeholders in node names mean what they mean in Celery."""

from __future__ import annotations

import socket

import pytest
from celery.utils.nodenames import default_nodename, host_format

from greenworker.base.node_names import node_name
from greenworker.settings import load_settings
from greenworker.worker.process.node_name import NodeName


@pytest.mark.parametrize("template", ["w@%h", "%n@%d", "w@%%h", "w@%%%h", "100%%@%n", "w%i%I@%h"])
def test_a_name_is_expanded_as_in_celery(template: str) -> None:
    assert node_name(template, "a.example.org") == host_format(template, "a.example.org")


def test_a_chosen_name_is_not_expanded_twice() -> None:
    chosen = NodeName.choose(load_settings(environ={"GREENWORKER_WORKER_NAME": "w@%%h"}), {})
    assert chosen.name == node_name(chosen.settings.worker.name, socket.gethostname()) == "w@%h"


@pytest.mark.parametrize("template", ["reports", "reports.%h", "w@%h"])
def test_a_node_has_celerys_name(template: str) -> None:
    chosen = NodeName.choose(load_settings(environ={"GREENWORKER_WORKER_NAME": template}), {})
    assert chosen.for_project(is_celery=True).name == host_format(default_nodename(template))
