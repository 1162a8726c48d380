import logging
import logging.config

from greenworker import App, signals

app = App("shop")
OWN = {
    "version": 1,
    "formatters": {"own": {"format": "own %(levelname)s %(message)s"}},
    "handlers": {"own": {"class": "logging.StreamHandler", "formatter": "own"}},
    "root": {"handlers": ["own"], "level": "INFO"},
}


def configure(**kwargs):
    logging.config.dictConfig(OWN)  # without disable_existing_loggers


configure()
signals.worker_ready.connect(configure)


@app.task(name="shop.fail")
def fail(text):
    if text == "file":
        logging.config.fileConfig("logging.ini")
    if text == "nothing":
        logging.config.dictConfig({"version": 1, "root": {"handlers": []}})
    raise ValueError(text)
