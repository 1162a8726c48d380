import sys

sys.path.insert(0, sys.argv[2])
import early
from greenworker.green.patching import patch

for finding in patch(sys.argv[1]):
    print(finding)
