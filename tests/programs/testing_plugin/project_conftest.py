import pytest


@pytest.fixture
def greenworker_app():
    from shop.tasks import app

    return app
