import resource

from greenworker.base.resources import available_bytes

before = available_bytes()
resource.setrlimit(resource.RLIMIT_AS, (1_000_000_000, 1_000_000_000))
print(before > 1_000_000_000 > available_bytes() > 500_000_000)
