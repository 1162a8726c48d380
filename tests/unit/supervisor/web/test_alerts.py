"""The alert rules in conf/, as Prometheus evaluates them."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from greenworker.supervisor.web.metrics import METRICS
from tests.conftest import skip_or_fail

RULES = Path(__file__).parents[4] / "conf" / "prometheus-alerts.yml"
LABELS = {row.name: set(row.labels) for row in METRICS}
MINUTES = 70

# The series of a healthy worker, in promtool's notation: initial value + increase per minute.
HEALTHY = {
    "up{}": "1+0",
    "greenworker_ready{}": "1+0",
    'greenworker_blocked_seconds{process="shop@a"}': "0+0",
    'greenworker_queue_messages{queue="mail"}': "5000+0",
    'greenworker_queue_consumers{queue="mail"}': "2+0",
    'greenworker_queue_paused{queue="mail"}': "0+0",
    'greenworker_queue_oldest_seconds{queue="mail"}': "20+0",
    'greenworker_dead_letters{queue="mail"}': "0+0",
    'greenworker_task_outcomes_total{task="send",outcome="succeeded"}': "0+100",
    'greenworker_task_outcomes_total{task="send",outcome="failed"}': "0+1",
    'greenworker_task_outcomes_total{task="send",outcome="retried"}': "0+10",
    **{f'greenworker_finding{{kind="{kind}",subject="a"}}': "0+0" for kind in ("stuck", "behind", "no_beat", "memory")},
    "greenworker_results_failing{}": "0+0",
    'greenworker_broker_alarm{resource="disk"}': "0+0",
    "greenworker_broker_evicted_keys_total{}": "7+0",
}
# Each alert, with the changes that must fire it and no other. A key selects the series that contain it.
BROKEN = {
    "GreenworkerDown": {"up{": "0+0"},
    "GreenworkerNotConsuming": {"ready": "0+0"},
    "GreenworkerBlocked": {"blocked": "0+60"},
    "GreenworkerStuck": {"stuck": "1+0"},
    "GreenworkerQueueUnconsumed": {"consumers": "0+0"},
    "GreenworkerQueuePaused": {"consumers": "0+0", "paused": "1+0"},
    "GreenworkerQueueLate": {"oldest": "0+60"},
    "GreenworkerQueueGrowing": {"messages": "0+100"},
    "GreenworkerQueueBehind": {"behind": "1+0"},
    "GreenworkerScheduleMissed": {"no_beat": "1+0"},
    "GreenworkerMemoryGrowing": {"memory": "1+0"},
    "GreenworkerDeadLetters": {"dead": "3+0"},
    "GreenworkerTaskFailing": {"failed": "0+50"},
    "GreenworkerRetryStorm": {"succeeded": "0+0", "failed": "0+0"},
    "GreenworkerResultsFailing": {"results": "1+0"},
    "GreenworkerBrokerAlarm": {"alarm": "1+0"},
    "GreenworkerBrokerEvicts": {"evicted": "7+1"},
}


def test_the_rules_use_real_metrics_and_each_has_a_case() -> None:
    rules = yaml.safe_load(RULES.read_text())["groups"][0]["rules"]
    assert [rule["alert"] for rule in rules] == list(BROKEN)
    used = {name for rule in rules for name in re.findall(r"greenworker_\w+", rule["expr"])}
    given = {series.partition("{")[0]: set(re.findall(r"(\w+)=", series)) for series in HEALTHY if series != "up{}"}
    assert given == {name: LABELS[name] for name in used}


def case(alert: str | None, changes: dict[str, str]) -> dict[str, object]:
    values = HEALTHY | {series: new for series in HEALTHY for word, new in changes.items() if word in series}
    inputs = [
        {"series": series.replace("{", '{job="greenworker",instance="a",'), "values": f"{each}x{MINUTES}"}
        for series, each in values.items()
    ]
    firing = {
        "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
        "eval_time": f"{MINUTES}m",
        "exp_samples": [{"labels": f'{{alertname="{alert}"}}', "value": 1}] if alert else [],
    }
    return {"name": alert or "healthy", "interval": "1m", "input_series": inputs, "promql_expr_test": [firing]}


@pytest.mark.full  # Debian ships promtool only in the Prometheus server package
def test_each_rule_fires_for_its_fault_alone(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    skip_or_fail(request, None if shutil.which("promtool") else "promtool is not installed (Debian: prometheus)")
    cases = [case(None, {}), *(case(alert, changes) for alert, changes in BROKEN.items())]
    (tmp_path / "cases.yml").write_text(json.dumps({"rule_files": [str(RULES)], "tests": cases}))
    for arguments in ("check", "rules", RULES), ("test", "rules", tmp_path / "cases.yml"):
        done = subprocess.run(["promtool", *arguments], capture_output=True, text=True, timeout=100, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
