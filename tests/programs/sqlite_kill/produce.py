import pathlib
import sys

from greenworker.broker.sqlite.publisher import SqlitePublisher
from tests.support.broker.queue_file import outgoing

publisher = SqlitePublisher(pathlib.Path(sys.argv[1]))
for number in range(int(sys.argv[3])):
    publisher.publish([outgoing(f"{sys.argv[2]}-{number}")])
    print(f"{sys.argv[2]}-{number}", flush=True)
