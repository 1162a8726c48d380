from greenworker import App, crontab

app = App("shop")


@app.task(bind=True)
def note(self, word):
    print(f"ran {self.request.id} {word}\n", end="", flush=True)  # in one write: the log goes there too


app.schedule("code", note.s("of the code"), 1)
app.schedule("nightly", note.s("late"), crontab(hour=3, minute=0))
app.schedule("file", note.s("not this one"), 1)
