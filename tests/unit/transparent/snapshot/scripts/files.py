"""Files that stay open across commit points."""

import pathlib

pathlib.Path("input.txt").write_bytes("".join(f"é{i} {'x' * 3000}\r\n" for i in range(30)).encode())
seen = []
with open("input.txt") as iterated, open("input.txt") as by_line, open("input.txt", "rb") as binary:
    for step, line in zip(range(8), iterated, strict=False):
        with open(f"epoch{step // 4}.txt", "a") as closed:
            pass
        commit()
        seen.append((line[:4], len(line), by_line.readline()[:4], binary.read(5), closed.closed))
    seen.append(len(iterated.read()))
report(seen)
