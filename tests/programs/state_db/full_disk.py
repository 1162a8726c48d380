import logging
import pathlib
import resource
import sys

from greenworker.worker.state_db import StateFile
from greenworker.worker.state_owner import StateOwner

logging.basicConfig(stream=sys.stdout, format="%(levelname)s %(message)s")
file = StateFile(pathlib.Path(sys.argv[1]), StateOwner("shop", ["redis localhost/"]))
revoked, paused = file.table("revoked"), file.table("paused")
file.open()
revoked.put({"before": True, "gone": True})
resource.setrlimit(resource.RLIMIT_FSIZE, (1024, resource.RLIM_INFINITY))
for number in range(3):
    revoked.put({f"meanwhile {number}": True})
paused.put({"mail": True})
revoked.remove("gone")
resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
revoked.put({"after": True})
file.close()
