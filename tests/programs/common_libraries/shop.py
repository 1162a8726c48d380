"""A project that uses common libraries as their manuals show. Each task takes a customer, and returns it."""

import asyncio
import functools
import json
import os
import smtplib
import time
import urllib.request
from email.message import EmailMessage
from urllib.parse import urlsplit

import aiohttp
import botocore.session
import django
import httpx
import openai
import psycopg
import psycopg2
import psycopg_pool
import redis
import requests
import sqlalchemy
import stripe
from celery import Celery, signals
from django.conf import settings
from django.core import mail
from django.db import connection, models, transaction
from sqlalchemy import orm

WAIT = 0.1  # seconds that Redis and PostgreSQL take to answer
API, SMTP_PORT, DATABASE = os.environ["API"], int(os.environ["SMTP_PORT"]), os.environ["DATABASE"]

address = urlsplit(DATABASE)
settings.configure(
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": address.path.lstrip("/"),
            "USER": address.username,
            "HOST": address.hostname,
            "PORT": address.port,
        }
    },
    EMAIL_HOST="127.0.0.1",
    EMAIL_PORT=SMTP_PORT,
)
django.setup()

app = Celery("shop", broker=os.environ["BROKER"], backend=os.environ["BACKEND"])
session = requests.Session()
client = httpx.Client()
store = redis.Redis.from_url(os.environ["BACKEND"], decode_responses=True)
engine = sqlalchemy.create_engine(DATABASE.replace("postgresql:", "postgresql+psycopg:"))
Session = orm.scoped_session(orm.sessionmaker(engine))
s3 = botocore.session.Session().create_client(
    "s3", "eu-west-1", endpoint_url=API, aws_access_key_id="id", aws_secret_access_key="key"
)
assistant = openai.OpenAI(base_url=API, api_key="key")
stripe.api_base = API
pool = None


@signals.worker_process_init.connect
def open_pool(**_):
    global pool
    pool = psycopg_pool.ConnectionPool(DATABASE, min_size=1, max_size=4, open=True)


class Order(models.Model):
    id = models.AutoField(primary_key=True)
    customer = models.TextField()

    class Meta:
        app_label = "shop"
        db_table = "library_orders"


class Base(orm.DeclarativeBase):
    pass


class MappedOrder(Base):
    __tablename__ = "library_orders"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    customer: orm.Mapped[str]


def task(body):
    """Register a task that also returns where and when it ran."""

    @app.task
    @functools.wraps(body)
    def timed(customer):
        began = time.monotonic()
        answer = body(customer)
        return {"answer": answer, "pid": os.getpid(), "began": began, "ended": time.monotonic()}

    return timed


@task
def with_urllib(customer):
    with urllib.request.urlopen(f"{API}/{customer}", timeout=30) as response:
        return json.load(response)["id"]


@task
def with_requests(customer):
    return session.get(f"{API}/{customer}", timeout=30).json()["id"]


@task
def with_httpx(customer):
    return client.get(f"{API}/{customer}", timeout=30).json()["id"]


@task
def with_aiohttp(customer):
    async def fetch():
        async with aiohttp.ClientSession() as own, own.get(f"{API}/{customer}") as response:
            return (await response.json())["id"]

    return asyncio.run(fetch())


@task
def with_botocore(customer):
    return json.load(s3.get_object(Bucket="bucket", Key=customer)["Body"])["id"]


@task
def with_openai(customer):
    return assistant.models.retrieve(customer).id


@task
def with_stripe(customer):
    return stripe.Customer.retrieve(customer, api_key="key").id


@task
def with_redis(customer):
    store.set(customer, customer)
    store.blpop(["nothing"], WAIT)
    return store.get(customer)


@task
def with_psycopg(customer):
    with psycopg.connect(DATABASE) as own:
        return own.execute("SELECT %s::text, pg_sleep(%s)", [customer, WAIT]).fetchone()[0]


@task
def with_psycopg_pool(customer):
    with pool.connection() as borrowed:
        return borrowed.execute("SELECT %s::text, pg_sleep(%s)", [customer, WAIT]).fetchone()[0]


@task
def with_psycopg2(customer):
    own = psycopg2.connect(DATABASE)
    try:
        with own.cursor() as cursor:
            cursor.execute("SELECT %s, pg_sleep(%s)", [customer, WAIT])
            return cursor.fetchone()[0]
    finally:
        own.close()


@task
def with_django_orm(customer):
    """``lastval`` belongs to the connection, so runs that share one would read each other's orders."""
    with transaction.atomic(), connection.cursor() as cursor:
        Order.objects.create(customer=customer)
        cursor.execute("SELECT pg_sleep(%s)", [WAIT])
        cursor.execute("SELECT lastval()")
        return Order.objects.get(id=cursor.fetchone()[0]).customer


@task
def with_sqlalchemy(customer):
    try:
        Session.add(MappedOrder(customer=customer))
        Session.flush()
        Session.execute(sqlalchemy.select(sqlalchemy.func.pg_sleep(WAIT)))
        order = Session.get(MappedOrder, Session.scalar(sqlalchemy.select(sqlalchemy.func.lastval())))
        Session.commit()
        return order.customer
    finally:
        Session.remove()


@task
def with_smtplib(customer):
    message = EmailMessage()
    message["Subject"] = customer
    with smtplib.SMTP("127.0.0.1", SMTP_PORT, local_hostname="localhost", timeout=30) as smtp:
        smtp.send_message(message, "shop@example.org", "customer@example.org")
    return customer


@task
def with_django_mail(customer):
    mail.send_mail(customer, "Thank you", "shop@example.org", ["customer@example.org"])
    return customer
