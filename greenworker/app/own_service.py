"""Lets a project that names no broker find the broker of its installed service, so that senders need no variable.

``service install`` writes the path of the file that creates the App to /etc/greenworker/NAME.project, which everyone
may read. Nothing else is copied there, so nothing can be out of date. A process that may not read the service's
settings gets an error: any other broker would keep its tasks for ever.
"""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path
from types import MappingProxyType

from greenworker.app.project import Checkout
from greenworker.settings.credentials import NoCredentialsError
from greenworker.settings.ini import SERVICE_DIRECTORY, read_file
from greenworker.settings.model import Origin, Settings

PROJECT_SUFFIX = ".project"


def find_service(checkout: Checkout, directory: Path = SERVICE_DIRECTORY) -> Path | None:
    """Return the INI file of the service that runs this checkout, or None."""
    for file in sorted(directory.glob(f"*{PROJECT_SUFFIX}")):
        served = (read_file(file).text or "").rstrip("\n").rpartition("\n")[2]
        if not served.startswith("/"):
            continue
        theirs = Checkout.of(served)
        follows_deploys = theirs.path != served  # through a symlink
        if theirs.path == checkout.path or (follows_deploys and theirs.name == checkout.name):
            return file.with_suffix(".ini")
    return None


def require_access(service: Path) -> None:
    """Raise NoCredentialsError if this user may not read the settings of that service."""
    if service.exists() and not os.access(service, os.R_OK):
        problem = (
            f"{service}: this project's tasks go to the broker of the service greenworker@{service.stem}, whose "
            f"settings this user (id {os.getuid()}) may not read. Name a group of that user with: greenworker "
            f"service install {service.stem} --broker-file-group GROUP. Or name a broker in the project itself"
        )
        raise NoCredentialsError([problem])


def with_servers_of(service: Settings, settings: Settings) -> Settings:
    """Return ``settings`` with the broker of ``service``, and with its results unless others are set."""
    sections = ["broker", "results"] if settings.origin("results", "url").is_default else ["broker"]
    origins = {name: origin for name, origin in service.origins.items() if name[0] in sections}
    origins.setdefault(("broker", "url"), Origin("project", "its installed service"))
    results = service.results if "results" in sections else settings.results
    return replace(
        settings, broker=service.broker, results=results, origins=MappingProxyType({**settings.origins, **origins})
    )
