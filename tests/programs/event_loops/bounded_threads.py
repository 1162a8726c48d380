from tests.support.patched import POOL
from tests.support.pool.to_thread_scene import main

main(POOL)
