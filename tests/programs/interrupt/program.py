import signal
import sys


class Interrupt:
    def find_spec(self, name, path=None, target=None):
        if name == sys.argv[1]:
            signal.raise_signal(signal.SIGINT)


sys.meta_path.insert(0, Interrupt())
from greenworker.__main__ import main

sys.argv[1:] = ["status"]
sys.exit(main())
