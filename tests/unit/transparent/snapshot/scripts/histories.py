"""Containers that grow, and whose old entries are then shared, edited, sorted and cut."""
# ruff: noqa: F821  (the driver provides `commit` and `report`)

import collections
import dataclasses
import datetime
import pickle
import zlib

Point = collections.namedtuple("Point", "step values")


@dataclasses.dataclass
class Result:
    step: int
    default: object = None


config = {"rate": 1}
log, floats, pairs, by_step, by_name, results, queue = [], [], [], {}, {}, [], collections.deque()
outcome, best, inner, copy, count = [], None, None, [None], 0
for step in range(6):
    for _ in range(520 if step < 2 else 70):
        count += 1
        log.append({"step": count, "train/loss": 1 / count, "parts": [count], "config": config})
        floats.append(-1 / count)
        pairs.append(("train", count, f"text {count}"))
        by_step[count] = {"day": datetime.timedelta(count)}
        by_name[f"step {count}"] = count / 2
        results.append(Result(count) if count % 2 else Point(count, [0.5]))
        queue.append(count)
    commit()
    config["rate"] += 1
    if step == 2:
        best, inner = log[10], log[1000]["parts"]
        results[0].default = dataclasses.MISSING
    elif step == 3:
        best["seen"] = True
        inner.append(step)
        floats[5] = queue[5] = by_name["step 5"] = 0.0
        by_step[7]["day"] = None
        results[2].step = -1
        copy = list(by_step.values())
        del by_name["step 9"], pairs[:100]
    elif step == 4:
        log.sort(key=lambda entry: entry["train/loss"])
        copy[3]["edited"] = True
        del floats[10:]
    state = log, floats, pairs, by_step, by_name, results[1:], queue
    is_missing = step > 1 and results[0].default is dataclasses.MISSING
    # A pickle also shows which of the objects are shared.
    outcome.append(
        (zlib.crc32(repr(state).encode()), zlib.crc32(pickle.dumps((log, best, inner))), is_missing)
    )
report(outcome)
