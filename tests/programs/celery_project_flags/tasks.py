from proj import app


@app.task(name="proj.note")
def note(text):
    with open("notes", "a") as file:
        file.write(text)
