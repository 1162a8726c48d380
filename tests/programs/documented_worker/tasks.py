from greenworker import App, crontab

app = App("shop")


@app.task(Request="documented.inside.Marked", Strategy="documented.inside:Noting", bind=True)
def add(self, x, y=0):
    return [x + y, self.request.headers["marked"]]


app.schedule("weekly", add.s(2, 2), crontab(minute=30, hour=7, day_of_week="monday"))
