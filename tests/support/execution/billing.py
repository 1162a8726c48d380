"""Runs ``programs/isolation/billing``, a prefork project without any settings, and reads its verdicts."""

from tests.support.execution.isolation import isolation_of
from tests.support.polling import wait_until
from tests.support.programs import load_program

SOURCE = load_program("isolation/billing")
CHANGING_LINE = "time.sleep(0.1)  # a later version changes this line"


def billing(scene, *arguments, name="worker", source=SOURCE, environ=(), **sections):
    (scene.folder / "billing.py").write_text(source)
    environ = {"BROKER": scene.url, "BACKEND": scene.results_url, **dict(environ)}
    return scene.worker(name, app="billing:app", arguments=arguments, environ=environ, **sections)


def burst(scene, name, count=20, **options):
    return [scene.outcome(each) for each in scene.send_each(name, [[number] for number in range(count)], **options)]


def verdict(scene, name):
    return isolation_of(scene)["verdicts"][f"tests.{name}"]


def run_until(scene, name, cause, **options):
    """Send bursts until the name has this verdict, and return their results."""
    results = []

    def has_verdict():
        results.extend(burst(scene, name, **options))
        return verdict(scene, name)["cause"] == cause

    wait_until(has_verdict, 90, f"the verdict {cause}", lambda: verdict(scene, name))
    return results
