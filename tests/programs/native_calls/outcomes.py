from greenworker.green.backends import in_native_thread
from tests.programs.native_calls.common import native

home = native("_thread", "get_ident")()
print(in_native_thread(native("_thread", "get_ident")) != home)
try:
    in_native_thread(lambda: 1 / 0)
except ZeroDivisionError:
    print("raised")
