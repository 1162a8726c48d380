from greenworker.app.registry import task_name

print(task_name("shop", __name__, "add"))
