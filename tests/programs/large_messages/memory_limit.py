import resource

from greenworker.base.memory import bytes_left

before = bytes_left()
resource.setrlimit(resource.RLIMIT_AS, (1_000_000_000, 1_000_000_000))
print(before > 1_000_000_000 > bytes_left() > 500_000_000)
