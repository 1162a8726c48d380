from tests.support.patched import POOL
from tests.support.to_thread_scene import main

main(POOL)
