"""An SSH server that lets anyone in and offers nothing. It listens on the given port until its input is closed."""

import asyncio
import sys

import asyncssh


class Server(asyncssh.SSHServer):
    def begin_auth(self, username):
        return False


async def main():
    keys = [asyncssh.generate_private_key("ssh-ed25519")]
    async with await asyncssh.create_server(Server, "127.0.0.1", int(sys.argv[1]), server_host_keys=keys):
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.read)


asyncio.run(main())
