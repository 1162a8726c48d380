import sys
from pathlib import Path

import greenworker
from benchmarks.profiling import avoid_profiler_crash
from greenworker import App

app = App("traced")
package = Path(greenworker.__file__).parent
entered = set()


def note(frame, event, argument):
    if event == "call" and frame.f_code.co_filename.startswith(str(package)):
        entered.add(str(Path(frame.f_code.co_filename).relative_to(package).with_suffix("")))


@app.task(name="tests.plain")
def plain():
    sys.setprofile(None)
    with open("entered", "a") as file:
        print(*sorted(entered), file=file)
    entered.clear()
    avoid_profiler_crash()
    sys.setprofile(note)
