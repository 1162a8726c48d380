"""The servers that the library tasks talk to, all on loopback. They keep their files in the current folder."""

from __future__ import annotations

import asyncio
import json
import ssl
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import asyncssh
import dns.message
import dns.rrset
import grpc
import trustme
from aiohttp import web
from aiosmtpd.controller import Controller
from aiosmtpd.handlers import Mailbox
from moto.server import ThreadedMotoServer

from scripts.lib.compatibility.addresses import HOST, PASSWORD, Port

DELAY = 0.2  # of each HTTP response, so that the tasks overlap
SLAPD = f"""
include /etc/ldap/schema/core.schema
modulepath /usr/lib/ldap
moduleload back_mdb
database mdb
directory .
suffix o=shop
rootdn cn=admin,o=shop
rootpw {PASSWORD}
"""
routes = web.RouteTableDef()
stored: dict[str, bytes] = {}


@web.middleware
async def delay(request, handler):
    await asyncio.sleep(DELAY)
    return await handler(request)


@routes.post("/echo")
async def echo(request):
    return web.Response(body=await request.read())


@routes.get("/page/{word}")
async def page(request):
    script = f"<script>document.querySelector('h1').innerText = '{request.match_info['word']}'</script>"
    return web.Response(text=f"<h1></h1>{script}", content_type="text/html")


@routes.get("/websocket")
async def websocket(request):
    await (peer := web.WebSocketResponse()).prepare(request)
    async for message in peer:
        await peer.send_str(message.data)
    return peer


@routes.post("/v1/chat/completions")
async def openai(request):
    body = await request.json()
    text = body["messages"][-1]["content"]
    if not body.get("stream"):
        return web.json_response({"choices": [{"index": 0, "message": {"role": "assistant", "content": text}}]})
    await (response := web.StreamResponse(headers={"Content-Type": "text/event-stream"})).prepare(request)
    for letter in text:
        await response.write(f"data: {json.dumps({'choices': [{'delta': {'content': letter}}]})}\n\n".encode())
        await asyncio.sleep(0.01)
    return response


@routes.post("/v1/messages")
async def anthropic(request):
    text = (await request.json())["messages"][-1]["content"]
    return web.json_response({"type": "message", "role": "assistant", "content": [{"type": "text", "text": text}]})


@routes.post("/v1/customers")
async def stripe(request):
    return web.json_response({"id": "cus_1", "object": "customer", **await request.post()})


@routes.post("/orders/_search")
async def elasticsearch(request):
    hit = {"_source": (await request.json())["query"]["match"]}
    return web.json_response({"hits": {"hits": [hit]}}, headers={"X-Elastic-Product": "Elasticsearch"})


@routes.route("*", "/azure/files/{name}")
async def azure(request):
    if request.method == "PUT":
        stored[request.path] = await request.read()
        return web.Response(status=201)
    size = len(stored[request.path])
    headers = {"Content-Range": f"bytes 0-{size - 1}/{size}", "x-ms-blob-type": "BlockBlob"}
    return web.Response(status=206, body=stored[request.path], headers=headers)


@routes.get("/download/storage/v1/b/files/o/{name}")
async def google_storage(request):
    return web.Response(text=request.match_info["name"])


class Login(asyncssh.SSHServer):
    def password_auth_supported(self):
        return True

    def validate_password(self, username, password):
        return password == PASSWORD


def ssh_command(process):
    process.stdout.write(process.command.removeprefix("echo "))
    process.exit(0)


class NameServer(asyncio.DatagramProtocol):
    """Answers each query with a TXT record that has the name's first label."""

    def connection_made(self, transport):
        self.transport = transport

    def datagram_received(self, data, address):
        response = dns.message.make_response(dns.message.from_wire(data))
        name = response.question[0].name
        response.answer.append(dns.rrset.from_text(name, 60, "IN", "TXT", name[0].decode()))
        self.transport.sendto(response.to_wire(), address)


async def serve():
    Path("slapd.conf").write_text(SLAPD)
    subprocess.Popen(["slapd", "-d", "0", "-f", "slapd.conf", "-h", f"ldap://{HOST}:{Port.LDAP}"])
    ThreadedMotoServer(HOST, Port.S3).start()
    Controller(Mailbox("mail"), hostname=HOST, port=Port.SMTP, ready_timeout=60).start()

    rpc = grpc.server(ThreadPoolExecutor(20))
    methods = {"Echo": grpc.unary_unary_rpc_method_handler(lambda request, context: request)}
    rpc.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("shop", methods)])
    rpc.add_insecure_port(f"{HOST}:{Port.GRPC}")
    rpc.start()

    await asyncio.get_running_loop().create_datagram_endpoint(NameServer, (HOST, Port.DNS))
    keys = [asyncssh.generate_private_key("ssh-ed25519")]
    sessions = {"process_factory": ssh_command, "sftp_factory": lambda channel: asyncssh.SFTPServer(channel, b".")}
    await asyncssh.create_server(Login, HOST, Port.SSH, server_host_keys=keys, max_startups=100, **sessions)

    authority, tls = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.cert_pem.write_to_path("ca.pem")
    authority.issue_cert(HOST).configure_cert(tls)
    app = web.Application(middlewares=[delay])
    app.add_routes(routes)
    await (runner := web.AppRunner(app)).setup()
    await web.TCPSite(runner, HOST, Port.HTTP).start()
    await web.TCPSite(runner, HOST, Port.HTTPS, ssl_context=tls).start()
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(serve())
