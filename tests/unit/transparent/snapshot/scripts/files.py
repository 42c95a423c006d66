"""Files that stay open across commit points."""
# ruff: noqa: F821  (the driver provides `commit` and `report`)

import gzip
import pathlib

pathlib.Path("input.txt").write_bytes("".join(f"é{i} {'x' * 3000}\r\n" for i in range(30)).encode())
pathlib.Path("input.gz").write_bytes(gzip.compress(pathlib.Path("input.txt").read_bytes()))
seen, compressed = [], gzip.open("input.gz", "rt")  # noqa: SIM115
with open("input.txt") as iterated, open("input.txt") as by_line, open("input.txt", "rb") as binary:
    for step, line in zip(range(8), iterated, strict=False):
        with open(f"epoch{step // 4}.txt", "a") as closed:
            pass
        commit()
        seen.append(
            (line[:4], len(line), by_line.readline()[:4], binary.read(5), closed.closed, next(compressed)[:4])
        )
    seen.append(len(iterated.read()))
report(seen)
