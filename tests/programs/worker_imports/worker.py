import sys
import greenworker.cli.run_worker

print(*sorted(set(sys.argv[1:]) & set(sys.modules)))
