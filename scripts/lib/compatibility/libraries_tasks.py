"""A Celery task for each library. Each passes a word through its library, and returns it.

A worker serves the one task that ``LIBRARY`` names, and imports that task's modules at startup, as projects do.
"""

import asyncio
import dis
import importlib
import io
import os
import shutil
import threading
import time
from functools import cache
from pathlib import Path

from celery import shared_task
from django.contrib.contenttypes import models  # noqa: F401 - as in most projects, importing the tasks needs Django

from scripts.lib.compatibility.addresses import HOST, HTTP, HTTPS, PASSWORD, S3, Port

TIMEOUT = 120
BROWSER_FLAGS = [
    *("--headless", "--no-sandbox", "--no-first-run", "--disable-gpu", "--disable-quic", "--disable-sync"),
    *("--disable-background-networking", "--disable-component-update", "--disable-breakpad"),
    f"--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE {HOST}",
]
TASKS = {}


def task(function):
    name = function.__name__.removeprefix("use_")
    TASKS[name] = function
    if name == os.environ.get("LIBRARY"):
        for instruction in dis.get_instructions(function):
            if instruction.opname == "IMPORT_NAME":
                importlib.import_module(instruction.argval)
        shared_task(name=name)(function)
    return function


# --- documents and images -------------------------------------------------------------------------------------------


def make_pdf(word):
    from reportlab.pdfgen.canvas import Canvas

    canvas = Canvas(None, pagesize=(200, 100))
    canvas.drawString(20, 50, word)
    return canvas.getpdfdata()


@task
def use_reportlab_pypdf(word):
    import pypdf

    return pypdf.PdfReader(io.BytesIO(make_pdf(word))).pages[0].extract_text().strip()


@task
def use_weasyprint_pymupdf(word):
    import pymupdf
    import weasyprint

    with pymupdf.open(stream=weasyprint.HTML(string=f"<h1>{word}</h1>").write_pdf()) as document:
        return document[0].get_text().strip()


@task
def use_pdf2image_pytesseract(word):
    import pdf2image
    import pytesseract

    (image,) = pdf2image.convert_from_bytes(make_pdf(word), dpi=300, timeout=TIMEOUT)
    return pytesseract.image_to_string(image, config="--psm 7", timeout=TIMEOUT).strip()


@task
def use_docx(word):
    import docx

    document = docx.Document()
    document.add_heading(word)
    document.save(f"{word}.docx")
    return docx.Document(f"{word}.docx").paragraphs[0].text


@task
def use_lxml(word):
    import urllib.request

    import lxml.html

    with urllib.request.urlopen(f"{HTTPS}/page/{word}", timeout=TIMEOUT) as response:  # read from inside the C parser
        return lxml.html.parse(response).findtext(".//script").split("'")[-2]


@task
def use_matplotlib_pillow(word):
    import matplotlib.figure
    import PIL.Image

    figure = matplotlib.figure.Figure()
    figure.subplots().plot(range(100))
    figure.savefig(f"{word}.png", metadata={"Title": word})
    with PIL.Image.open(f"{word}.png") as image:
        image.thumbnail((64, 64))
        return image.info["Title"]


@task
def use_opencv(word):
    import cv2

    image = cv2.resize(cv2.QRCodeEncoder.create().encode(word), None, fx=16, fy=16, interpolation=cv2.INTER_NEAREST)
    return cv2.QRCodeDetector().detectAndDecode(cv2.GaussianBlur(image, (3, 3), 0))[0]


@task
def use_ffmpeg(word):
    import ffmpeg

    output = ffmpeg.input("pipe:", format="s16le").output(f"{word}.flac", metadata=f"title={word}")
    output.run(input=bytes(1_000_000), quiet=True)
    return ffmpeg.probe(f"{word}.flac")["format"]["tags"]["title"]


# --- data -----------------------------------------------------------------------------------------------------------


@task
def use_pandas_openpyxl(word):
    import pandas as pd

    pd.DataFrame({"word": [word] * 100, "price": range(100)}).to_excel(f"{word}.xlsx", engine="openpyxl")
    return pd.read_excel(f"{word}.xlsx", dtype={"word": str}).groupby("word").price.sum().idxmax()


@task
def use_pyarrow(word):
    import pyarrow.parquet

    pyarrow.parquet.write_table(pyarrow.table({"word": [word] * 10_000, "price": range(10_000)}), word)
    with Path(word).open("rb") as file:  # Arrow's own threads call into a Python file
        return pyarrow.parquet.read_table(file)["word"][-1].as_py()


@task
def use_polars(word):
    import polars as pl

    frame = pl.LazyFrame({"word": [word] * 1000}).select(pl.col("word").map_elements(str, return_dtype=pl.String))
    return frame.group_by("word").len().collect()["word"].item()


@task
def use_duckdb(word):
    import duckdb

    with duckdb.connect(config={"autoinstall_known_extensions": False}) as database:
        return database.execute("SELECT max(?::VARCHAR) FROM range(1000000)", [word]).fetchone()[0]


@task
def use_sklearn(word):
    from sklearn.ensemble import RandomForestClassifier

    forest = RandomForestClassifier(10, n_jobs=2).fit([[0], [1]] * 50, ["other", word] * 50)
    return str(forest.predict([[1]])[0])


@task
def use_joblib(word):
    import joblib

    return "".join(joblib.Parallel(n_jobs=2)(joblib.delayed(same)(letter) for letter in word))


def same(value):
    return value


# --- cloud services and language models -----------------------------------------------------------------------------


@task
def use_boto3(word):
    import boto3

    s3 = boto3.client("s3", endpoint_url=S3)
    s3.create_bucket(Bucket="files")
    s3.upload_fileobj(io.BytesIO(word.encode().rjust(9 << 20)), "files", word)  # in parts, by a pool of threads
    s3.download_file("files", word, word)
    return Path(word).read_text().strip()


@task
def use_s3fs(word):
    import s3fs

    files = s3fs.S3FileSystem(endpoint_url=S3)  # all tasks share one asyncio loop, in a thread
    files.mkdir(f"bucket{word}")
    files.write_text(f"bucket{word}/file", word)
    return files.read_text(f"bucket{word}/file")


@task
def use_google_storage(word):
    from google.auth.credentials import AnonymousCredentials
    from google.cloud.storage import Client

    client = Client("shop", AnonymousCredentials(), client_options={"api_endpoint": HTTPS})
    return client.bucket("files").blob(word).download_as_text()


@task
def use_azure_storage(word):
    from azure.storage.blob import BlobClient

    with BlobClient(f"{HTTPS}/azure", "files", word, credential=f"sig={PASSWORD}") as blob:
        blob.upload_blob(word)
        return blob.download_blob(encoding="utf-8").readall()


@task
def use_stripe(word):
    import stripe

    stripe.enable_telemetry, stripe.ca_bundle_path = False, os.environ["SSL_CERT_FILE"]
    return stripe.StripeClient(PASSWORD, base_addresses={"api": HTTPS}).v1.customers.create({"name": word}).name


@task
def use_elasticsearch(word):
    from elasticsearch import Elasticsearch

    with Elasticsearch(HTTP, api_key=PASSWORD) as client:
        return client.search(index="orders", query={"match": {"word": word}})["hits"]["hits"][0]["_source"]["word"]


@cache
def shared(client_class, base_url):
    return client_class(base_url=base_url, api_key=PASSWORD, max_retries=0)


@task
def use_openai(word):
    import openai

    chat = shared(openai.OpenAI, f"{HTTPS}/v1").chat
    stream = chat.completions.create(model="echo", messages=[{"role": "user", "content": word}], stream=True)
    return "".join(chunk.choices[0].delta.content for chunk in stream)


@task
def use_anthropic(word):
    import anthropic

    async def ask():
        async with anthropic.AsyncAnthropic(base_url=HTTPS, api_key=PASSWORD, max_retries=0) as client:
            return await client.messages.create(
                model="echo", max_tokens=9, messages=[{"role": "user", "content": word}]
            )

    return asyncio.run(ask()).content[0].text


@task
def use_langchain(word):
    from langchain_openai import ChatOpenAI

    model = ChatOpenAI(model="echo", base_url=f"{HTTPS}/v1", api_key=PASSWORD, max_retries=0)
    return "".join(answer.content for answer in model.batch(list(word)))


# --- protocols ------------------------------------------------------------------------------------------------------


@task
def use_requests(word):
    from concurrent.futures import ThreadPoolExecutor

    import requests

    with requests.Session() as session, ThreadPoolExecutor(4) as pool:
        return "".join(pool.map(lambda letter: session.post(f"{HTTPS}/echo", letter, timeout=TIMEOUT).text, word))


@task
def use_httpx(word):
    import httpx

    return httpx.post(f"{HTTPS}/echo", content=word.rjust(500_000), timeout=TIMEOUT).text.strip()


@task
def use_aiohttp_asgiref(word):
    import aiohttp
    from asgiref.sync import async_to_sync, sync_to_async

    async def post():
        async with aiohttp.request("POST", f"{HTTPS}/echo", data=word) as response:
            return await sync_to_async(same)(await response.text())

    return async_to_sync(post)()


@task
def use_pycurl(word):
    import pycurl

    curl = pycurl.Curl()
    curl.setopt(pycurl.URL, f"{HTTP}/echo")
    curl.setopt(pycurl.POSTFIELDS, word)
    return curl.perform_rs()


@task
def use_curl_cffi(word):
    import curl_cffi

    return curl_cffi.post(f"{HTTP}/echo", data=word, timeout=TIMEOUT).text


@task
def use_websockets(word):
    from websockets.sync.client import connect

    with connect(f"wss://{HOST}:{Port.HTTPS}/websocket", open_timeout=TIMEOUT) as peer:
        peer.send(word)
        return peer.recv(TIMEOUT)


@task
def use_grpc(word):
    import grpc

    with grpc.insecure_channel(f"{HOST}:{Port.GRPC}") as channel:
        return channel.unary_unary("/shop/Echo")(word.encode(), timeout=TIMEOUT).decode()


@task
def use_dnspython(word):
    import dns.resolver

    answer = dns.resolver.make_resolver_at(HOST, Port.DNS).resolve(f"{word}.test.", "TXT", lifetime=TIMEOUT)
    return answer[0].strings[0].decode()


@task
def use_paramiko(word):
    import paramiko

    with paramiko.SSHClient() as client:
        client.set_missing_host_key_policy(paramiko.AutoAddPolicy())
        client.connect(HOST, Port.SSH, "shop", PASSWORD, allow_agent=False, look_for_keys=False)
        with client.open_sftp() as sftp:
            sftp.putfo(io.BytesIO(word.encode().rjust(500_000)), word)
            sftp.get(word, word)
    return Path(word).read_text().strip()


@task
def use_fabric(word):
    import fabric

    login = {"password": PASSWORD, "allow_agent": False, "look_for_keys": False}
    with fabric.Connection(HOST, "shop", Port.SSH, connect_kwargs=login) as connection:
        return connection.run(f"echo {word}", hide=True).stdout


@task
def use_asyncssh(word):
    import asyncssh

    async def run():
        login = {"username": "shop", "password": PASSWORD, "known_hosts": None, "client_keys": None}
        async with asyncssh.connect(HOST, Port.SSH, **login) as connection:
            return (await connection.run(f"echo {word}")).stdout

    return asyncio.run(run())


@task
def use_ldap3(word):
    import ldap3

    with ldap3.Connection(ldap3.Server(HOST, Port.LDAP), "cn=admin,o=shop", PASSWORD, auto_bind=True) as directory:
        directory.add("o=shop", "organization")
        directory.add(f"cn={word},o=shop", "person", {"sn": word})
        directory.search("o=shop", f"(cn={word})", attributes=["sn"])
        return directory.entries[0].sn.value


@task
def use_python_ldap(word):
    import ldap

    directory = ldap.initialize(f"ldap://{HOST}:{Port.LDAP}")
    directory.simple_bind_s("cn=admin,o=shop", PASSWORD)
    try:
        directory.add_s("o=shop", [("objectClass", b"organization")])
    except ldap.ALREADY_EXISTS:  # another task was first
        pass
    directory.add_s(f"cn={word},o=shop", [("objectClass", b"person"), ("sn", word.encode())])
    return directory.search_s("o=shop", ldap.SCOPE_SUBTREE, f"(cn={word})")[0][1]["sn"][0].decode()


@task
def use_django_mail(word):
    import mailbox

    from django.core.mail import send_mail

    send_mail(word, "Your order has shipped.", "shop@shop.test", [f"{word}@shop.test"])
    return next(mail["Subject"] for mail in mailbox.Maildir("../servers/mail") if mail["To"] == f"{word}@shop.test")


# --- browsers and other programs ------------------------------------------------------------------------------------


@task
def use_playwright(word):
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        page = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=BROWSER_FLAGS).new_page()
        page.set_default_timeout(TIMEOUT * 1000)
        page.goto(f"{HTTP}/page/{word}")
        return page.inner_text("h1")


@task
def use_selenium(word):
    from selenium import webdriver

    options = webdriver.ChromeOptions()
    options.arguments.extend(BROWSER_FLAGS)
    with webdriver.Chrome(options, webdriver.ChromeService(shutil.which("chromedriver"))) as browser:
        browser.get(f"{HTTP}/page/{word}")
        return browser.find_element("tag name", "h1").text


@task
def use_sh(word):
    import sh

    return sh.cat(_in=word)


@task
def use_pexpect(word):
    import pexpect

    with pexpect.spawn("sh", ["-c", "printf 'Name: '; read name; echo \"<$name>\""], timeout=TIMEOUT) as program:
        program.expect("Name: ")
        program.sendline(word)
        program.expect("<(.*)>")
        return program.match[1].decode()


@task
def use_gitpython(word):
    import git

    with git.Repo.init(word) as origin:
        origin.index.commit(word)
    with git.Repo.clone_from(word, f"{word}-clone", progress=git.RemoteProgress()) as clone:
        return clone.head.commit.message


# --- files and locks ------------------------------------------------------------------------------------------------


@task
def use_filelock(word):
    import filelock

    with filelock.FileLock("lock", timeout=TIMEOUT):
        Path("shared").write_text(word)
        time.sleep(0.05)
        return Path("shared").read_text()


@task
def use_portalocker(word):
    import portalocker

    with Path("lock").open("w") as file:
        portalocker.lock(file, portalocker.LOCK_EX)  # waits in flock, whereas filelock polls
        Path("shared").write_text(word)
        time.sleep(0.05)
        return Path("shared").read_text()


@task
def use_diskcache(word):
    import diskcache

    with diskcache.Cache("cache") as store, store.transact():
        store["shared"] = word
        time.sleep(0.05)
        return store["shared"]


@task
def use_watchdog(word):
    from watchdog.events import FileSystemEventHandler
    from watchdog.observers import Observer

    Path(word).mkdir()
    seen, names, handler, observer = threading.Event(), [], FileSystemEventHandler(), Observer()
    handler.on_created = lambda event: (names.append(Path(event.src_path).name), seen.set())
    observer.schedule(handler, word)
    observer.start()
    Path(word, word).touch()
    seen.wait(TIMEOUT)
    observer.stop()
    observer.join()
    return names[0]


@task
def use_loguru(word):
    from loguru import logger

    sink = logger.add(word, format="{message}", filter=lambda record: record["message"] == word, enqueue=True)
    logger.info(word)
    logger.remove(sink)
    return Path(word).read_text().strip()


@task
def use_tqdm(word):
    from tqdm import tqdm

    return "".join(time.sleep(0.05) or letter for letter in tqdm(word))  # with a multiprocessing lock and a thread
