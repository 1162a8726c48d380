from greenworker import bootsteps


class Alive(bootsteps.StartStopStep):
    requires = ("timer",)

    def start(self, worker):
        self.calls = worker.timer.call_repeatedly(1.0, print)
