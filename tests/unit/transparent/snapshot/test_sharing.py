"""A restored heap pickles to the same bytes, which depend on which equal values are one object."""

import pytest

from tests.unit.transparent.snapshot.running import PYTHONS, assert_restorable, write_script

SCRIPT = """
    import argparse, json, pickle

    BETAS = (0.9, 0.99)
    defaults = {'verbose': argparse.SUPPRESS}
    settings = json.loads('{"run name": "first try", "lr": 0.1}')

    def describe(step, unit="per step"):
        return {"val/loss": step / 2, "unit": unit, "shape": (2, "by two"), "betas": BETAS}

    def labels():
        label = "-".join(["made", "once"])
        while True:
            yield label

    def main():
        history, stream, raw = [], labels(), bytes(range(5))
        long = "x" * int(settings["lr"] * 1000)
        for step in range(6):
            own = f"phase{step // 3}"  # equal to earlier ones, and another object each time
            pair = (own, step // 3)
            history.append({"phase": own, "again": own, "train loss": step, "pair": pair, "raw": raw, "long": long})
            commit()
            history.append([own, pair, (own, raw), describe(step), next(stream), dict(settings), "phase"])
        return history

    report([pickle.dumps([main(), settings]).hex(), defaults['verbose'] is argparse.SUPPRESS])
"""


@pytest.mark.slow
@pytest.mark.parametrize("python", PYTHONS)
def test_restored_values_pickle_to_the_same_bytes(tmp_path, python):
    assert_restorable(write_script(tmp_path, SCRIPT), tmp_path, python=python)
