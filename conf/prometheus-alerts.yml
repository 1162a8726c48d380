# Prometheus alert rules for greenworker. Add this file to rule_files in prometheus.yml, and adjust the thresholds.
#
# They expect one job for each broker, with a name that starts with "greenworker". Every worker reports the same queues
# and the same broker, so those rules take the maximum over the job, and fire once.
groups:
  - name: greenworker
    rules:
      - alert: GreenworkerDown
        expr: up{job=~"greenworker.*"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: The first lines of its log say why it does not start.

      - alert: GreenworkerNotConsuming
        expr: greenworker_ready == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} takes no tasks"
          description: Its /readyz says why.

      - alert: GreenworkerBlocked
        expr: greenworker_blocked_seconds > 30
        labels: {severity: critical}
        annotations:
          summary: "A task blocks {{ $labels.process }}"
          description: The log and the dashboard show the task and its stack. Give it isolation = process.

      - alert: GreenworkerStuck
        expr: max by (job, subject) (greenworker_finding{kind="stuck"}) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.subject }} hangs, and other tasks cannot start"
          description: The dashboard and greenworker doctor show the line where it waits.

      - alert: GreenworkerQueueUnconsumed
        expr: |
          max by (job, queue) (greenworker_queue_messages) > 0
          and max by (job, queue) (greenworker_queue_consumers) == 0
          unless max by (job, queue) (greenworker_queue_paused) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "No worker consumes {{ $labels.queue }}, where {{ $value }} tasks wait"
          description: "Start a worker with -Q {{ $labels.queue }}."

      - alert: GreenworkerQueuePaused
        expr: max by (job, queue) (greenworker_queue_paused) == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.queue }} has been paused for an hour"
          description: "greenworker control resume {{ $labels.queue }}"

      - alert: GreenworkerQueueLate
        expr: max by (job, queue) (greenworker_queue_oldest_seconds) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Tasks wait in {{ $labels.queue }} for {{ $value | humanizeDuration }}"
          description: The dashboard and greenworker doctor name the tasks and the bottleneck.

      - alert: GreenworkerQueueGrowing
        expr: |
          max by (job, queue) (greenworker_queue_messages) > 1000
          and max by (job, queue) (deriv(greenworker_queue_messages[10m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.queue }} keeps growing, and has {{ $value }} tasks"
          description: The dashboard and greenworker doctor name the tasks and the bottleneck.

      - alert: GreenworkerQueueBehind
        expr: max by (job, subject) (greenworker_finding{kind="behind"}) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.subject }} needs more than 10 minutes to drain"
          description: The dashboard and greenworker doctor name the tasks and the bottleneck.

      - alert: GreenworkerScheduleMissed
        expr: max by (job) (greenworker_finding{kind=~"overdue|no_beat"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Periodic tasks are not being sent
          description: Check that beat runs. The dashboard shows the schedule.

      - alert: GreenworkerMemoryGrowing
        expr: max by (job, subject) (greenworker_finding{kind="memory"}) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The memory of {{ $labels.subject }} keeps growing"
          description: The dashboard and greenworker doctor name the likeliest task.

      - alert: GreenworkerDeadLetters
        expr: max by (job, queue) (greenworker_dead_letters) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.queue }} has {{ $value }} dead letters"
          description: greenworker dead list shows why they could not be run.

      - alert: GreenworkerTaskFailing
        expr: |
          sum by (job, task) (rate(greenworker_task_outcomes_total{outcome="failed"}[10m]))
          / sum by (job, task) (rate(greenworker_task_outcomes_total[10m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the runs of {{ $labels.task }} fail"
          description: The dashboard has the tracebacks.

      - alert: GreenworkerRetryStorm
        expr: |
          sum by (job, task) (increase(greenworker_task_outcomes_total{outcome="retried"}[10m]))
          > 20 + sum by (job, task) (increase(greenworker_task_outcomes_total{outcome="succeeded"}[10m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.task }} retries more often than it succeeds"
          description: A service that it calls is probably down. The dashboard has the exception.

      - alert: GreenworkerResultsFailing
        expr: greenworker_results_failing == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot store results"
          description: The log and the dashboard say why.

      - alert: GreenworkerBrokerAlarm
        expr: max by (job, resource) (greenworker_broker_alarm) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The broker is out of {{ $labels.resource }}"
          description: It takes no new messages until there is room.

      - alert: GreenworkerBrokerEvicts
        expr: max by (job) (increase(greenworker_broker_evicted_keys_total[10m])) > 0
        labels: {severity: critical}
        annotations:
          summary: Redis evicts keys, which may hold tasks or results
          description: Set maxmemory-policy to noeviction, and give it more memory.
