"""An Airflow DAG with a Python task and a Bash task, which pass a value on."""

import logging

from airflow.providers.standard.operators.bash import BashOperator
from airflow.sdk import DAG, task


@task
def count():
    """Write more than the sockets to Airflow's supervisor can buffer."""
    print("counting orders " + "x" * 1_000_000 + " to the end")
    logging.getLogger("orders").info("logged %s to the end", "x" * 1_000_000)
    return 42


with DAG("orders", schedule=None):
    report = BashOperator(
        task_id="report",
        bash_command='echo "{{ ti.xcom_pull(task_ids="count") }} orders" > "$AIRFLOW_HOME/report-{{ run_id }}"',
    )
    count() >> report
