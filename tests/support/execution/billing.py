"""Runs ``programs/isolation/billing``, a prefork project without any settings."""

from tests.support.programs import load_program

SOURCE = load_program("isolation/billing")


def billing(scene, *arguments, name="worker", source=SOURCE, environ=(), **sections):
    (scene.folder / "billing.py").write_text(source)
    environ = {"BROKER": scene.url, "BACKEND": scene.results_url, **dict(environ)}
    return scene.worker(name, app="billing:app", arguments=arguments, environ=environ, **sections)


def burst(scene, name, count=20, **options):
    return [scene.outcome(each) for each in scene.send_each(name, [[number] for number in range(count)], **options)]
