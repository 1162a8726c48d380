"""Runs ``programs/isolation/billing``, a prefork project without any settings."""

from greenworker.control.diagnosis.costs import BUSY_RUNS
from tests.support.execution.advice import facts_of
from tests.support.polling import wait_until
from tests.support.programs import load_program

SOURCE = load_program("isolation/billing")


def billing(scene, *arguments, name="worker", source=SOURCE, environ=(), **sections):
    (scene.folder / "billing.py").write_text(source)
    environ = {"BROKER": scene.url, "BACKEND": scene.results_url, **dict(environ)}
    return scene.worker(name, app="billing:app", arguments=arguments, environ=environ, **sections)


def burst(scene, name, count=20, **options):
    return [scene.outcome(each) for each in scene.send_each(name, [[number] for number in range(count)], **options)]


def examine(scene, name):
    """Send bursts until the name is busy, and its examination is complete or has a finding. Return their results."""
    results = []

    def is_examined():
        results.extend(burst(scene, name, BUSY_RUNS + 2))
        facts = facts_of(scene, f"tests.{name}")
        return facts["is_examined"] or facts["shares"]

    wait_until(is_examined, 90, f"the examination of {name}", lambda: facts_of(scene, f"tests.{name}"))
    return results
