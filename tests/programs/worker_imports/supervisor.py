import sys
import greenworker.cli.run_supervisor

print(sorted({"asyncio", "greenworker.app", "h11", "kombu", "prometheus_client"} & set(sys.modules)))
