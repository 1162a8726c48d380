from __future__ import annotations

import pytest

from tests.support.broker.postgresql import ReplicatedServer, schema_of
from tests.support.servers.postgres import Postgres


@pytest.fixture
def own_server(postgresql_session):
    with Postgres(50) as server:
        yield server


@pytest.fixture
def replicated(own_server):
    with ReplicatedServer(own_server) as servers:
        servers.add_replica()
        yield servers


@pytest.fixture
def role(postgresql_session, postgresql_url):
    """The name of a role that no other test uses. It may only log in."""
    name = f"user_of_{schema_of(postgresql_url)}"
    postgresql_session.execute(f"CREATE ROLE {name} LOGIN")
    return name
