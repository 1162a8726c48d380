"""The warning about a password on the command line."""

import pytest

from greenworker.settings import load_settings
from greenworker.settings.command_line import settings_warnings


@pytest.mark.parametrize(
    ("url", "is_exposed"),
    [
        ("rediss://cache:6380/0?ssl_cert_reqs=required&ssl_keyfile=/etc/a.pem", False),
        ("postgresql://shop@db:5432/shop?sslmode=require&sslkey=/etc/a.pem", False),
        ("rediss://:hunter2@cache/0?ssl_cert_reqs=required", True),
        ("amqp://shop:hunter2@rabbit//", True),
        ("postgresql://db/shop?password=hunter2", True),
    ],
)
def test_only_a_url_with_a_password_is_said_to_show_one(tmp_path, url, is_exposed):
    settings = load_settings(overrides={("broker", "url"): url}, environ={"HOME": str(tmp_path)})
    assert any("shows its password" in each for each in settings_warnings(settings)) == is_exposed
