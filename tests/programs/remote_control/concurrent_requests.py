import sys
import threading

from greenworker import App

app = App("inside", broker=sys.argv[1])
answers = []
ask = lambda: answers.append(app.control.ping([sys.argv[2]], timeout=20))
threads = [threading.Thread(target=ask) for _ in range(10)]
[thread.start() for thread in threads]
[thread.join() for thread in threads]
assert answers == [[{sys.argv[2]: {"ok": "pong"}}]] * 10, answers
