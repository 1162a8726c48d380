"""Tasks that use common libraries. Each task's docstring has the place that it must report, if any."""

import asyncio
import atexit
import os
import threading
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import aiohttp
import asyncpg
import botocore.session
import django
import flask
import flask_sqlalchemy
import httpx
import jinja2
import openai
import prometheus_client
import psycopg
import redis
import requests
import sentry_sdk
import sqlalchemy
import stripe
import structlog
from celery import Celery
from django.conf import settings
from django.core import mail
from django.core.cache import caches
from django.db import connection, models, transaction
from django.template import Context, Engine
from django.test import override_settings
from django.utils import timezone, translation


class Service(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.send_response(200)
        self.send_header("Set-Cookie", f"{'secret' if self.path == '/login' else 'AWSALB'}={uuid.uuid4()}")
        self.send_header("Content-Length", "2")
        self.end_headers()
        self.wfile.write(b"{}")

    def log_message(self, *args):
        pass


server = ThreadingHTTPServer(("127.0.0.1", 0), Service)
threading.Thread(target=server.serve_forever, daemon=True).start()
URL = f"http://127.0.0.1:{server.server_port}"
REDIS, POSTGRESQL = os.environ["REDIS"], os.environ["POSTGRESQL"]
settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "django.db"}},
    CACHES={
        "default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": REDIS},
        "local": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"},
    },
    EMAIL_BACKEND="django.core.mail.backends.locmem.EmailBackend",
)
django.setup()
sentry_sdk.init(auto_enabling_integrations=False)
app = Celery(broker=REDIS, backend=REDIS, fixups=())
site = flask.Flask("clients")
site.config["SQLALCHEMY_DATABASE_URI"] = POSTGRESQL.replace("postgresql:", "postgresql+psycopg:")
db = flask_sqlalchemy.SQLAlchemy(site)
session, client, store = requests.Session(), httpx.Client(), redis.Redis.from_url(REDIS)
pipeline, link = store.pipeline(), psycopg.connect(POSTGRESQL, autocommit=True)
s3 = botocore.session.Session().create_client(
    "s3", "eu-west-1", endpoint_url=URL, aws_access_key_id="a", aws_secret_access_key="b"
)
assistant = openai.OpenAI(base_url=URL, api_key="key")
stripe.api_base = URL
gauge = prometheus_client.Gauge("running", "Tasks that run")
pages = jinja2.Environment(loader=jinja2.DictLoader({"one": "{{ brand }}", "two": ""}), autoescape=True)
template = Engine().from_string("{% for each in rows %}{{ each }}{% endfor %}")
engine = sqlalchemy.create_engine(site.config["SQLALCHEMY_DATABASE_URI"])
other_engine = sqlalchemy.create_engine(engine.url)
last_checkout = {}
asyncio.set_event_loop(asyncio.new_event_loop())
web = single_connection = None


@sqlalchemy.event.listens_for(engine, "checkout")
def label_entry(connection, entry, proxy):
    entry.info["borrower"] = uuid.uuid4().hex
    if entry.info.get("proxy") != id(proxy):
        entry.info["proxy"] = id(proxy)


@sqlalchemy.event.listens_for(other_engine, "checkout")
def label_entry_and_process(connection, entry, proxy):
    entry.info["borrower"] = last_checkout["borrower"] = uuid.uuid4().hex


@app.task
def listener_that_writes_a_pool_entry(n):
    with engine.connect() as own:
        own.execute(sqlalchemy.select(1))


@app.task
def listener_that_writes_a_global(n):
    """last_checkout['borrower']"""
    with other_engine.connect() as own:
        own.execute(sqlalchemy.select(1))


@app.task
def login(n):
    """clients.session.cookies._cookies[...]"""
    session.get(f"{URL}/login")


@app.task
def overridden_setting(n):
    """override_settings()"""
    with override_settings(SITE_ID=n):
        store.ping()


@app.task
def global_pipeline(n):
    """clients.pipeline.command_stack"""
    pipeline.get("key")
    pipeline.execute()


@app.task
def global_connection(n):
    """clients.link"""
    link.execute("select 1")


@app.task
def globals_of_a_cached_template(n):
    """clients.pages.cache._mapping[...].globals.maps[...]['brand']"""
    pages.get_template("one", globals={"brand": n})


@app.task
def templates(n):
    pages.get_template(["one", "two"][n % 2]).render(brand=n)


@app.task
def webhooks(n):
    requests.get(URL, timeout=30)
    session.get(URL)
    client.get(URL)


@app.task
def sdks(n):
    s3.get_object(Bucket="bucket", Key=str(n))["Body"].read()
    assistant.models.retrieve("model")
    stripe.Customer.retrieve("customer", api_key=str(n))


@app.task
def telemetry(n):
    sentry_sdk.set_tag("customer", n)
    with gauge.track_inprogress(), structlog.contextvars.bound_contextvars(customer=n):
        structlog.get_logger().info("counted", count=store.incr("count"))


@app.task
def subtask(n):
    app.send_task("other", [n])
    telemetry.delay(n)


@app.task
def in_django(n):
    with translation.override(["de", "fr", "es"][n % 3]), timezone.override("Europe/Paris"), transaction.atomic():
        connection.cursor().execute("select 1")
        models.IntegerField()  # as many queries do; it counts its instances
        for cache in caches.all():
            cache.set("key", n)
        mail.send_mail("subject", template.render(Context({"rows": [n]})), "a@example.com", ["b@example.com"])


@app.task
def in_flask(n):
    with site.app_context():
        flask.g.customer = n
        db.session.execute(sqlalchemy.select(sqlalchemy.literal(flask.render_template_string("{{ g.customer }}"))))
        db.session.commit()


async def fetch(**headers):
    global web
    if web is None:
        web = aiohttp.ClientSession()
        atexit.register(asyncio.get_running_loop().run_until_complete, web.close())
    async with web.get(URL, headers=headers) as response:
        await response.read()


async def query():
    global single_connection
    if single_connection is None:
        single_connection = await asyncpg.connect(POSTGRESQL)
    await single_connection.fetchval("SELECT 1")


@app.task
def aiohttp_session_on_the_default_loop(n):
    asyncio.get_event_loop().run_until_complete(fetch(customer=str(n)))


@app.task
def asyncpg_connection_on_the_default_loop(n):
    """clients.web._loop"""
    asyncio.get_event_loop().run_until_complete(query())
