"""Compares generated scripts that are restored twice with undisturbed ones, and prints one line of JSON for each.

    python -m tests.support.generated --scripts 2000
    python -m tests.support.generated --first-seed 17 --scripts 1 --folder kept

Only the results "equal" and "reported" pass.
"""

import argparse
import json
import sys
import tempfile
from collections import Counter
from itertools import zip_longest
from pathlib import Path

from tests.support.generated import ranks
from tests.support.generated.scripts import Piece, Script, random_script, write_files

# A warm-up runs on for several steps if it cannot restore yet, and so can reach the end of a short script by itself.
REPEATED_COMMIT = """
import builtins
def commit():
    for _ in range({commits}):
        builtins.commit()
"""


def verdict_of(script, folder, commits=1):
    """Return the result and its reason. Each step of the script has `commits` commit points."""
    preamble = REPEATED_COMMIT.format(commits=commits) if commits > 1 else ""
    path = write_files(script, Path(tempfile.mkdtemp(dir=folder)), preamble)
    baseline = ranks.run(path)
    if baseline.error:
        return "invalid", baseline.error
    record = None
    for failure in (*(step * commits for step in script.failures), None):
        run = ranks.run(path, start=record, failure=failure)
        if run.inexact:
            return "reported", run.inexact[0]
        if run.error or run.seen != baseline.seen:
            pairs = zip_longest(run.seen or (), baseline.seen)
            reason = run.error or next(
                f"{ours!s:.99} instead of {its!s:.99}" for ours, its in pairs if ours != its
            )
            return "harmed by captures" if record is None else "wrong", reason
        if run.lost:
            return "reported", run.lost[0]
        record = run.record
    return "equal", None


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--scripts", type=int, default=100)
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--commits", type=int, default=1, help="commit points in each step of a script")
    parser.add_argument("--folder", type=Path, help="keep the scripts in this existing folder")
    parser.add_argument("--pieces", type=json.loads, help="run each of these pieces instead, given as JSON")
    options = parser.parse_args()
    if options.pieces:
        scripts = {number: Script((Piece(*piece),)) for number, piece in enumerate(options.pieces)}
    else:
        seeds = range(options.first_seed, options.first_seed + options.scripts)
        scripts = {seed: random_script(seed) for seed in seeds}
    ranks.prepare()
    totals = Counter()
    with tempfile.TemporaryDirectory() as temporary:
        for seed, script in scripts.items():
            result, reason = verdict_of(script, options.folder or temporary, options.commits)
            totals[result] += 1
            line = {"seed": seed, "result": result, "reason": reason, **script._asdict()}
            print(json.dumps(line), flush=True)
    print(dict(totals), file=sys.stderr)
    return 0 if totals.keys() <= {"equal", "reported"} else 1


if __name__ == "__main__":
    sys.exit(main())
