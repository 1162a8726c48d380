"""A library that starts a pool of processes."""

import multiprocessing

import billiard


def run(name):
    from site_models import table

    if name == "joblib_parallel":
        import joblib

        with joblib.parallel_config("loky", idle_worker_timeout=5):  # so that no process outlives the test for long
            return joblib.Parallel(2)(joblib.delayed(table)(each) for each in (1, 2))
    with (billiard if name == "billiard_pool" else multiprocessing).Pool(2) as pool:
        return pool.map(table, [1, 2])
