import os
import threading


def side_by_side(count, call):
    outcome = [None] * count

    def job(n):
        try:
            outcome[n] = call(n)
        except BaseException as exc:
            outcome[n] = exc

    threads = [threading.Thread(target=job, args=(n,)) for n in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(20)
    assert outcome == list(range(count)), [each for n, each in enumerate(outcome) if each != n][:3]


def files():
    return len(os.listdir("/proc/self/fd"))
