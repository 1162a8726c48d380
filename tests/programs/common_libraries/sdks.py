"""Adds the clients of popular services to the shop. Each is global, and has the stand-in's address and dummy keys.

The tasks at the end use clients of their own in ways that do share state, at the place that their docstring names.
"""

from urllib.parse import urlsplit

import anthropic
import boto3
import elasticsearch
import github
import gitlab
import hvac
import minio
import opensearchpy
import sendgrid
import slack_sdk
import twilio.rest
import urllib3
from azure.core.credentials import AzureSasCredential
from azure.storage.blob import BlobServiceClient, LinearRetry
from django.core import mail
from google.auth.credentials import AnonymousCredentials
from google.cloud import storage
from shop import API, app, task  # noqa: F401 - the worker looks for the app

HOST = urlsplit(API).netloc
AWS_KEYS = {"aws_access_key_id": "id", "aws_secret_access_key": "key"}
SES = {"aws_access_key": "id", "aws_secret_key": "key", "aws_region_endpoint": API, "use_ses_v2": True}
AZURE_KEY = {"account_name": "shop", "account_key": "a2V5"}

sms = twilio.rest.Client("AC1", "token")
sms.api.base_url = API
blobs = BlobServiceClient(f"{API}/shop", AZURE_KEY)
ses = mail.get_connection("django_ses.SESBackend", **SES)
ses.open()  # otherwise each mail builds a boto3 session, and the task mostly computes
chatbot = anthropic.Anthropic(base_url=API, api_key="key")
queues = boto3.client("sqs", "eu-west-1", endpoint_url=API, **AWS_KEYS)
table = boto3.resource("dynamodb", "eu-west-1", endpoint_url=API, **AWS_KEYS).Table("orders")
elastic = elasticsearch.Elasticsearch(API, api_key="key")
opensearch = opensearchpy.OpenSearch(API)
lab = gitlab.Gitlab(API, private_token="token")
vault = hvac.Client(API, token="token")
objects = minio.Minio(endpoint=HOST, access_key="id", secret_key="key", secure=False, region="eu-west-1")
mailer = sendgrid.SendGridAPIClient("key", host=API)
slack = slack_sdk.WebClient("token", base_url=f"{API}/")
bucket = storage.Client("shop", AnonymousCredentials(), client_options={"api_endpoint": API}).bucket("bucket")
manager = urllib3.PoolManager()

customers_sms = twilio.rest.Client("AC1", "token")
customers_sms.api.base_url = API
logged_sms = twilio.rest.Client("AC1", "token")
logged_sms.api.base_url = API
signature = AzureSasCredential("sig=none")
customers_blobs = BlobServiceClient(f"{API}/shop", signature)
customers_ses = mail.get_connection("django_ses.SESBackend", **SES)
customers_ses.open()
retries = LinearRetry()
hub = github.Github(base_url=API, auth=github.Auth.Token("token"), seconds_between_requests=0)


@task
def with_twilio(customer):
    return sms.messages.create(to="+15005550006", from_="+15005550006", body=customer).sid


@task
def with_azure_blob(customer):
    return blobs.get_blob_client("orders", customer).upload_blob(b"order", overwrite=True)["etag"]


@task
def with_django_ses(customer):
    message = mail.EmailMessage("Thank you", "", "shop@example.org", [f"{customer}@example.org"], connection=ses)
    message.send()
    return message.extra_headers["message_id"]


@task
def with_anthropic(customer):
    return chatbot.messages.create(model="model", max_tokens=1, messages=[{"role": "user", "content": customer}]).id


@task
def with_sqs(customer):
    return queues.send_message(QueueUrl=f"{API}/orders", MessageBody=customer)["MessageId"]


@task
def with_dynamodb(customer):
    return table.get_item(Key={"id": customer})["Item"]["id"]


@task
def with_elasticsearch(customer):
    return elastic.index(index="orders", id=customer, document={})["id"]


@task
def with_opensearch(customer):
    return opensearch.index(index="orders", id=customer, body={"paid": True})["id"]


@task
def with_gitlab(customer):
    return lab.projects.get(customer).name


@task
def with_hvac(customer):
    return vault.secrets.kv.v1.read_secret(customer)["id"]


@task
def with_minio(customer):
    return objects.stat_object(bucket_name="bucket", object_name=customer).etag


@task
def with_sendgrid(customer):
    return mailer.send(sendgrid.Mail("shop@example.org", "customer@example.org", customer, "Thanks")).headers["ETag"]


@task
def with_slack(customer):
    return slack.chat_postMessage(channel="orders", text=customer)["id"]


@task
def with_google_storage(customer):
    return bucket.get_blob(customer).id


@task
def with_urllib3(customer):
    return manager.request("GET", f"{API}/{customer}", timeout=30).json()["id"]


@task
def twilio_account_of_each_customer(customer):
    """sdks.customers_sms.auth"""
    vars(customers_sms)["auth"] = customer, "token"  # unlike an assignment, only the comparison sees this
    return customers_sms.messages.create(to="+15005550006", from_="+15005550006", body=customer).sid


@task
def twilio_request_that_is_read_later(customer):
    """sdks.logged_sms.http_client._test_only_last_request"""
    logged_sms.messages.create(to="+15005550006", from_="+15005550006", body=customer)
    return logged_sms.http_client._test_only_last_request.data["Body"]


@task
def azure_signature_of_each_customer(customer):
    """sdks.signature._signature"""
    signature.update(f"sig={customer}")
    return customers_blobs.get_blob_client("orders", customer).upload_blob(b"order", overwrite=True)["etag"]


@task
def azure_policy_in_the_client_of_each_customer(customer):
    """sdks.retries.next"""
    own = BlobServiceClient(f"{API}/shop", AzureSasCredential(f"sig={customer}"), retry_policy=retries)
    return own.get_blob_client("orders", customer).upload_blob(b"order", overwrite=True)["etag"]


@task
def ses_identity_of_each_customer(customer):
    """customers_ses.ses_source_arn"""
    customers_ses.ses_source_arn = f"arn:aws:ses:eu-west-1:1:identity/{customer}"
    mail.send_mail("Thank you", "", "shop@example.org", [f"{customer}@example.org"], connection=customers_ses)
    return customer


@task
def github_keeps_the_request_on_its_connection(customer):
    """sdks.hub._Github__requester._Requester__connection.url"""
    return hub.get_user(customer).name
