from tests.programs.held_interpreter.common import watch

watch.hurry()
watch.stop()
