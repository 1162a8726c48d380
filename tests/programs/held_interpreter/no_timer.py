from tests.programs.held_interpreter.common import watch

watch.wake()
watch.stop()
