"""Encodings, line breaks and limits of users' files and documents."""

from __future__ import annotations

import gzip
from pathlib import Path

import pytest

from keepstep.errors import UsageError
from keepstep.inputs.documents import parse_json, parse_toml
from keepstep.inputs.files import MissingFileError, decode, read_lines, read_text

TEXT = "node,cause\nn1,défaut\u2028✓\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_encodings_and_line_breaks_give_the_same_text(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "file"
    for line_break in ("\n", "\r\n", "\r"):
        path.write_bytes(TEXT.replace("\n", line_break).encode(encoding))
        assert read_text(path, limit_bytes=1000) == TEXT
        assert list(read_lines(path, limit_bytes=1000)) == [(1, "node,cause"), (2, "n1,défaut\u2028✓")]


@pytest.mark.parametrize(
    ("data", "message"),
    [
        ("a\ndéfaut".encode("cp1252"), "f, line 2: .* save the file as UTF-8"),
        ("abc".encode("utf-16")[:-1], "f is not valid UTF-16"),
        (gzip.compress(b"a", mtime=0), "f is compressed with gzip"),
        (b"PK\x03\x04\x14\0", "f is an Excel workbook"),
        (b"abcd\n\0\0", "f is not a text file: line 2"),
    ],
)
def test_other_content_is_refused_by_name(data: bytes, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        decode(data, "f")


def test_limits_are_exact_and_apply_to_devices(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_text("a\n" + "b" * 1022)
    assert len(read_text(path, limit_bytes=1024)) == 1024
    with pytest.raises(UsageError, match="larger than the limit of 1,023 bytes"):
        read_text(path, limit_bytes=1023)
    with pytest.raises(UsageError, match="line 2: the line is longer than the limit of 1,021 bytes"):
        list(read_lines(path, limit_bytes=1024, line_limit_bytes=1021))
    with pytest.raises(UsageError, match="larger than the limit of 1 KiB"):
        read_text("/dev/zero", limit_bytes=1024)


def test_missing_file_and_directory_are_named(tmp_path: Path) -> None:
    with pytest.raises(MissingFileError, match="No such file"):
        read_text(tmp_path / "none", limit_bytes=1)
    with pytest.raises(UsageError, match="Is a directory"):
        read_text(tmp_path, limit_bytes=1)


def test_json_lines_may_be_blank_or_concatenated(tmp_path: Path) -> None:
    path = tmp_path / "events"
    path.write_bytes("1\r\n \r\n".encode("utf-8-sig") + "2\r\n{".encode("utf-8-sig"))
    filled = (item for item in read_lines(path, limit_bytes=100) if item[1].strip())
    lines = ((number, parse_json(line, f"{path}, line {number}")) for number, line in filled)
    assert [next(lines), next(lines)] == [(1, 1), (3, 2)]
    with pytest.raises(UsageError, match="events, line 4: not valid JSON"):
        next(lines)


@pytest.mark.parametrize("size", [101, 5000])
def test_deep_nesting_and_long_numbers_are_refused(size: int) -> None:
    for value, limit in (("[" * size + "]" * size, "64 levels"), ("9" * size, "100 digits")):
        for parse, text in ((parse_json, value), (parse_toml, f"a = {value}")):
            with pytest.raises(UsageError, match=f"^f: .* limit of {limit}$"):
                parse(text, "f")
    with pytest.raises(UsageError, match="limit of 64 levels"):
        parse_toml("a . 'b'." * size + "c = 1", "f")


@pytest.mark.parametrize(
    ("value", "fix"),
    [
        ("10min", "put the value in quotes"),
        ("2,048", "put the value in quotes"),
        ("\u00a01", "no-break space"),
        ("True", "write true"),
        ("\u201ca\u201d", "replace the typographic quotes"),
        ('"C:\\logs"', "single quotes"),
    ],
)
def test_invalid_toml_names_the_line_and_the_fix(value: str, fix: str) -> None:
    with pytest.raises(UsageError, match=f"line 2.*{fix}"):
        parse_toml(f"[run]\na = {value}\n", "f")
