from celery import Celery

app = Celery("shop", broker="$url", backend="$url")
app.conf.broker_transport_options = "$options"


@app.task
def add(a, b):
    return a + b
