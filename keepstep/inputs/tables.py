"""Read a table as spreadsheets, pandas and scripts save it: delimited text, JSON Lines or JSON."""

from __future__ import annotations

import csv
import io
import json
import re
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain, islice
from pathlib import Path
from typing import Any

from keepstep.errors import UsageError
from keepstep.inputs.documents import parse_json
from keepstep.inputs.files import read_text
from keepstep.inputs.limits import MAX_LINE_BYTES, MAX_TRACE_BYTES
from keepstep.inputs.messages import quoted

MAX_DOCUMENT_CHARS = 16 << 20  # one JSON value is parsed at once, and can take 25 times its size
MAX_LINES = 1_000_000
MAX_CELLS = 50_000_000  # including the empty ones that short rows leave out
MAX_COLUMNS = 1_000
HEADER_LINES = 50  # how many lines with text are searched for the header

_DELIMITERS = ",;\t|"
_LINE = re.compile(r"[^\n]+\n?|\n")
_SEPARATOR_HINT = re.compile(r"\"?sep=(\\t|[^\r\n\"])\"?[,;\t ]*\s*", re.IGNORECASE)
_FENCE = re.compile(r"^```\w*[ \t]*$", re.MULTILINE)
_JSON_COMMENT = re.compile(r"^[ \t]*+(?:#|//).*", re.MULTILINE)
_JSON_START = re.compile(r"(?:\s*+(?:#|//).*+){0,50}\s*+(?:\{|\[\s*+[\[\]{])")
_RULE = re.compile(r"-+(?: -+)+ *")
_QUOTED = re.compile(r'^"(.*)"$')
_MISSING = frozenset({"", "nan", "nat", "na", "n/a", "#n/a", "<na>", "null", "\\n"})


@dataclass(frozen=True, slots=True)
class Row:
    """One stripped cell per column. `where` locates the row for a message, such as "trace.csv:4"."""

    where: str
    cells: Sequence[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class InputTable:
    """A table whose rows can be iterated once.

    Attributes:
        where: The location of the header.
        columns: The names as written. An unnamed column, such as pandas' index, is "".
        rows: The rows that are not empty. Iterating raises UsageError for a malformed one.
        delimiter: The delimiter, or "" for JSON.
        notes: Sentences about text that was skipped, complete once the rows have been read.
    """

    where: str
    columns: tuple[str, ...]
    rows: Iterator[Row]
    delimiter: str
    notes: list[str]


def read_table(
    path: Path, header_score: Callable[[Sequence[str]], int], is_unquoted: Callable[[Sequence[str]], bool]
) -> InputTable:
    """Read a table, detecting its format, delimiter and header.

    Args:
        header_score: Rates a line's cells as the header, with 0 for none. The first best line is used.
        is_unquoted: Tells by the header whether the table comes from a program that puts "|" between values and
            never quotes them. Its rows may have more cells than it has columns.

    Raises:
        UsageError: If the file is unreadable, empty, malformed or too large.
    """
    text = read_text(path, limit_bytes=MAX_TRACE_BYTES)
    if text.count("\n") > MAX_LINES:
        raise UsageError(f"{path} has more than the limit of {MAX_LINES:,} lines: split the file")
    # Lines are emptied instead of removed, so that the others keep their numbers.
    if text.lstrip().startswith("```"):  # pasted from Markdown
        text = _FENCE.sub("", text, count=2)
    if not text or text.isspace():
        raise UsageError(f"{path} is empty")
    if _JSON_START.match(text):
        return _json_table(str(path), _JSON_COMMENT.sub("", text))
    return _delimited_table(str(path), _with_delimiters(text), header_score, is_unquoted)


def with_nested(table: InputTable, names: Iterable[str]) -> InputTable:
    """Add a column for each name such as "fault.class" that leads into the JSON objects of the first rows."""
    wanted = [name for name in names if name not in table.columns and name.partition(".")[0] in table.columns]

    def nested(row: Row, name: str) -> str:
        column, *path = name.split(".")
        try:
            value = json.loads(row.cells[table.columns.index(column)])
            for part in path:
                value = value[part]
        except (ValueError, LookupError, TypeError, RecursionError):
            return ""
        return _cell(value)

    if not wanted:
        return table
    head = list(islice(table.rows, HEADER_LINES))
    added = [name for name in dict.fromkeys(wanted) if any(nested(row, name) for row in head)]
    rows = (
        Row(row.where, [*row.cells, *(nested(row, name) for name in added)])
        for row in chain(head, table.rows)
    )
    return replace(table, columns=(*table.columns, *added), rows=rows)


def is_missing(cell: str) -> bool:
    """Return whether a cell is empty, or holds what pandas, R, Excel or a database writes for no value."""
    return cell.lower() in _MISSING


def listed(names: Iterable[str], most: int = 30) -> str:
    """Quote names for a one-line message, shortening a long list."""
    every = list(names)
    more = f" and {len(every) - most:,} more" if len(every) > most else ""
    return ", ".join(map(quoted, every[:most])) + more


def _lines(name: str, text: str, limit_chars: int) -> Iterator[tuple[int, str]]:
    # str.splitlines would also split at form feeds and Unicode separators, which editors do not count.
    for number, line in enumerate(_LINE.finditer(text), 1):
        if line.end() - line.start() > limit_chars:
            raise UsageError(f"{name}:{number}: the line is longer than the limit of {limit_chars >> 20} MiB")
        yield number, line[0].removeprefix("\ufeff")  # each of several concatenated files may have one


def _check_size(where: str, rows: int, columns: int) -> None:
    if rows > MAX_LINES or rows * columns > MAX_CELLS:
        limit = f"{MAX_LINES:,} rows" if rows > MAX_LINES else f"{MAX_CELLS:,} cells"
        raise UsageError(f"{where}: more than the limit of {limit}: split the file")
    if columns > MAX_COLUMNS:
        raise UsageError(f"{where}: more than the limit of {MAX_COLUMNS:,} columns")


# ---- delimited text -------------------------------------------------------------------------------


def _with_delimiters(text: str) -> str:
    """Convert columns of fixed width, if dashes under the header mark them, as in the output of Slurm's commands."""
    head = (line[0].rstrip("\r\n") for line in islice(_LINE.finditer(text), 1, HEADER_LINES))
    rule = next((line for line in head if len(line) < MAX_LINE_BYTES and _RULE.fullmatch(line)), None)
    if rule is None or any(
        mark in text[: text.index(rule)].rstrip().rpartition("\n")[2] for mark in _DELIMITERS
    ):
        return text
    starts = [dashes.start() for dashes in re.finditer("-+", rule)]
    spans = list(zip(starts, [*starts[1:], None], strict=True))
    output = io.StringIO()
    csv.writer(output, delimiter="|", lineterminator="\n").writerows(
        [line[start:end].strip() for start, end in spans[: bisect_left(starts, len(line))]]
        for line in text.split("\n")
    )
    return output.getvalue()


def _delimited_table(
    name: str,
    text: str,
    header_score: Callable[[Sequence[str]], int],
    is_unquoted: Callable[[Sequence[str]], bool],
) -> InputTable:
    filled = (item for item in _lines(name, text, MAX_LINE_BYTES) if item[1].strip(_DELIMITERS + ' "\r\n'))
    head = list(islice(filled, HEADER_LINES))
    delimiters = _DELIMITERS
    if head and (hint := _SEPARATOR_HINT.fullmatch(head[0][1])):  # Excel's "sep=;"
        delimiters, head = hint[1].replace("\\t", "\t"), head[1:]
    if not head:
        raise UsageError(f"{name} is empty")
    splits = [(number, one, _split(line, one)) for number, line in head for one in delimiters]
    for number, _, cells in splits[: len(delimiters)]:
        _check_size(f"{name}:{number}", 0, len(cells))
    scores = [header_score(cells[:MAX_COLUMNS]) for _, _, cells in splits]
    if not any(scores):  # the first of the widest lines makes the best message
        scores = [len(cells) for _, _, cells in splits]
    start, delimiter, _ = splits[scores.index(max(scores))]
    lines = islice(_lines(name, text, MAX_LINE_BYTES), start - 1, None)
    records = _records(name, lines, delimiter)
    columns = tuple(next(records)[1])
    if allows_surplus := delimiter == "|" and is_unquoted(columns):
        records = _unquoted_records(lines, len(columns), dict(head)[start].rstrip().endswith("|"))
    _check_size(f"{name}:{start}", 0, len(columns))
    titles = sum(number < start for number, _ in head)
    notes = [f"Skipped the text above the header, which is on line {start}."] if titles else []
    return InputTable(
        where=f"{name}:{start}",
        columns=columns,
        rows=_rows(name, columns, records, delimiter, notes, allows_surplus=allows_surplus),
        delimiter=delimiter,
        notes=notes,
    )


def _split(line: str, delimiter: str) -> list[str]:
    """Split one line leniently, and drop empty cells at its end."""
    try:
        return _trimmed(next(csv.reader([line], delimiter=delimiter, skipinitialspace=delimiter != " "), []))
    except csv.Error:
        return []


def _trimmed(cells: list[str]) -> list[str]:
    cells = [cell.strip() for cell in cells]
    while cells and not cells[-1]:
        cells.pop()
    return cells


def _records(name: str, lines: Iterator[tuple[int, str]], delimiter: str) -> Iterator[tuple[int, list[str]]]:
    """Yield each record with the line on which it starts. A quoted cell may span lines."""
    taken: list[tuple[int, str]] = []

    def feed() -> Iterator[str]:
        for item in lines:
            taken.append(item)
            yield item[1]

    reader = csv.reader(feed(), delimiter=delimiter, skipinitialspace=delimiter != " ", strict=True)
    while True:
        taken.clear()
        try:
            cells = _trimmed(next(reader))
        except StopIteration:
            return
        except csv.Error as error:
            number, line = taken[0]
            if len(taken) > 1 or line.count('"') % 2:
                raise UsageError(
                    f'{name}:{number}: a quote (") is not closed; write a quote inside quotes as ""'
                ) from None
            cells = _split(line, delimiter)  # text follows a closing quote, usually padding
            if not cells:
                raise UsageError(f"{name}:{number}: {error}") from None
        yield taken[0][0], cells


def _unquoted_records(
    lines: Iterator[tuple[int, str]], width: int, ends_with_delimiter: bool
) -> Iterator[tuple[int, list[str]]]:
    """Split each line at every "|". One with more than `width` cells keeps its empty ones, since they count."""
    for number, line in lines:
        text = line.rstrip().removesuffix("|") if ends_with_delimiter else line
        cells = [cell.strip() for cell in text.split("|")]
        if '"' in text:  # a spreadsheet may have added quotes
            cells = [_QUOTED.sub(r"\1", cell) for cell in cells]
        yield number, cells if len(cells) > width and any(cells) else _trimmed(cells)


def _rows(
    name: str,
    columns: tuple[str, ...],
    records: Iterator[tuple[int, list[str]]],
    delimiter: str,
    notes: list[str],
    *,
    allows_surplus: bool,
) -> Iterator[Row]:
    header, count, comments = list(columns), 0, 0
    for number, cells in records:
        if not cells or cells == header:  # the header repeats in concatenated files
            continue
        if delimiter == "|" and not "".join(cells).strip("-:"):  # the rule under a Markdown header
            continue
        if cells[0].startswith("#") and (
            len(cells) == 1 or (cells[0][1:2].isspace() and len(cells) != len(header))
        ):
            comments += 1
            continue
        if len(cells) > (MAX_COLUMNS if allows_surplus else len(columns)):
            raise UsageError(
                f"{name}:{number}: {len(cells):,} values, but the header has {len(columns)} columns; "
                f"put quotes around a value that contains {delimiter!r}"
            )
        count += 1
        _check_size(name, count, len(columns))
        yield Row(f"{name}:{number}", cells + [""] * (len(columns) - len(cells)))
    if comments:
        notes.append(f"Skipped comment lines: {comments:,}.")


# ---- JSON -----------------------------------------------------------------------------------------


def _json_table(name: str, text: str) -> InputTable:
    columns: dict[str, None] = {}
    records: list[tuple[str, dict[str, str]]] = []
    for where, record in _json_records(name, text):
        if not isinstance(record, dict):
            raise UsageError(f"{where}: not a JSON object")
        columns.update(dict.fromkeys(record))
        _check_size(where, len(records) + 1, len(columns))
        if cells := {key: cell for key, value in record.items() if (cell := _cell(value))}:
            records.append((where, cells))
    return InputTable(
        where=name,
        columns=tuple(column.strip() for column in columns),
        rows=(Row(where, [cells.get(column, "") for column in columns]) for where, cells in records),
        delimiter="",
        notes=[],
    )


def _json_records(name: str, text: str) -> Iterator[tuple[str, Any]]:
    filled = (item for item in _lines(name, text, MAX_DOCUMENT_CHARS) if item[1].strip())
    head = list(islice(filled, 2))
    if len(head) == 2 and head[0][1].lstrip()[0] == "{" and _ends_a_record(head[0][1], head[1][1]):
        for number, line in chain(head, filled):
            yield f"{name}:{number}", parse_json(line.rstrip(), f"{name}:{number}")
        return
    if len(text) > MAX_DOCUMENT_CHARS:
        raise UsageError(
            f"{name} is larger than the limit of {MAX_DOCUMENT_CHARS >> 20} MiB for one JSON document: "
            "save it as CSV or JSON Lines"
        )
    where = f"{name}:{head[0][0]}" if len(head) == 1 else name
    document = parse_json(text.strip() if len(head) == 1 else text, where)
    records = _unfolded(document)
    if records is None:
        yield where, document
    else:
        for number, record in enumerate(records, 1):
            yield f"{name}: record {number}", record


def _ends_a_record(first: str, second: str) -> bool:
    """Distinguish JSON Lines, even with a malformed first line, from an object that spans lines."""
    return first.rstrip().endswith("}") or (second.lstrip()[0] == "{" and not first.rstrip().endswith("["))


def _unfolded(document: Any) -> Iterable[Any] | None:
    """Return the records of a document in one of pandas' orientations, or None if it is a single record."""
    if isinstance(document, list):  # "records"
        return document
    names, data = document.get("columns"), document.get("data")
    if isinstance(names, list) and isinstance(data, list):  # "split"
        return (
            dict(zip(map(str, names), row, strict=False)) if isinstance(row, list) else row for row in data
        )
    values = list(document.values())
    if values and all(isinstance(value, dict) for value in values):
        if all(key.isdecimal() for key in document):  # "index"
            return values
        labels = dict.fromkeys(chain.from_iterable(values))  # "columns"
        return ({key: column.get(label) for key, column in document.items()} for label in labels)
    lists = [value for value in values if isinstance(value, list) and value and isinstance(value[0], dict)]
    if len(lists) == 1:  # "table", or an API's {"failures": [...]}
        return lists[0]
    if values and all(isinstance(value, list) and len(value) == len(values[0]) for value in values):
        return (dict(zip(document, row, strict=True)) for row in zip(*values, strict=True))
    return None


def _cell(value: Any) -> str:
    if value is None:
        return ""
    return value.strip() if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
