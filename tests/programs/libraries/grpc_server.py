import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc

barrier = threading.Barrier(int(sys.argv[1]), timeout=30)


def meet(request, context):
    barrier.wait()
    return request


handler = grpc.method_handlers_generic_handler("test", {"meet": grpc.unary_unary_rpc_method_handler(meet)})
server = grpc.server(ThreadPoolExecutor(barrier.parties), handlers=[handler])
print(server.add_insecure_port("127.0.0.1:0"), flush=True)
server.start()
sys.stdin.read()
