"""Read users' text files, whichever program saved them, within a size limit.

UTF-8, UTF-16 and UTF-32 are read. Byte order marks are dropped, and CRLF and CR become LF. Other encodings
cannot be told apart reliably, so they are refused.
"""

from __future__ import annotations

import codecs
import io
import os
from collections.abc import Iterator
from typing import BinaryIO

from keepstep.errors import UsageError, in_short
from keepstep.inputs.limits import MAX_LINE_BYTES, MIB, format_bytes

FilePath = str | os.PathLike[str]

# UTF-32 comes first, because its little-endian mark begins with that of UTF-16.
_MARKS = (
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_EXPORT = "export it as UTF-8 text, such as CSV"
_BINARY_FORMATS = (
    (b"PK\x03\x04", f"an Excel workbook or another ZIP archive, not text: {_EXPORT}"),
    (b"\xd0\xcf\x11\xe0", f"an Excel or Word file, not text: {_EXPORT}"),
    (b"PAR1\x15", f"a Parquet file, not text: {_EXPORT}"),
    (b"SQLite format 3\0", f"an SQLite database, not text: {_EXPORT}"),
    (b"%PDF-", f"a PDF file, not text: {_EXPORT}"),
    (b"\x1f\x8b", "compressed with gzip: decompress it first"),
    (b"BZh91AY&SY", "compressed with bzip2: decompress it first"),
    (b"\xfd7zXZ\0", "compressed with xz: decompress it first"),
    (b"\x28\xb5\x2f\xfd", "compressed with zstd: decompress it first"),
)


class MissingFileError(UsageError):
    """The file does not exist."""


def read_bytes(path: FilePath, *, limit_bytes: int) -> bytes:
    """Return the content of a file, pipe or device. Raises UsageError if it is unreadable or too large."""
    try:
        with open(path, "rb") as file:
            return read_limited(file, str(path), limit_bytes)
    except OSError as error:
        kind = MissingFileError if isinstance(error, FileNotFoundError) else UsageError
        raise kind(f"cannot read {path}: {in_short(error)}") from None


def read_limited(file: BinaryIO, name: str, limit_bytes: int) -> bytes:
    """Return the content of an open file. Raises OSError, or UsageError if it is too large."""
    content = io.BytesIO()
    size = os.fstat(file.fileno()).st_size  # 0 for a pipe or device
    while size <= limit_bytes and (chunk := file.read(min(MIB, limit_bytes + 1))):
        content.write(chunk)
        size = max(size, content.tell())
    if size > limit_bytes:
        raise UsageError(f"{name} is larger than the limit of {format_bytes(limit_bytes)}")
    return content.getvalue()


def read_text(path: FilePath, *, limit_bytes: int) -> str:
    """Return the text of a file. Raises UsageError, or MissingFileError if it does not exist."""
    return decode(read_bytes(path, limit_bytes=limit_bytes), str(path))


def read_lines(
    path: FilePath, *, limit_bytes: int, line_limit_bytes: int = MAX_LINE_BYTES
) -> Iterator[tuple[int, str]]:
    """Yield every line of a file, without its line break, and its number from 1. Raises UsageError."""
    name = str(path)
    content = _normalized(read_bytes(path, limit_bytes=limit_bytes), name)
    for number, raw in enumerate(io.BytesIO(content), 1):
        line = raw.removesuffix(b"\n")
        if len(line) > line_limit_bytes:
            limit = format_bytes(line_limit_bytes)
            raise UsageError(f"{name}, line {number}: the line is longer than the limit of {limit}")
        # Files that were concatenated have a mark at the start of each part.
        yield number, _from_utf8(line, name, number).removeprefix("\ufeff")


def decode(data: bytes, name: str) -> str:
    """Return the text in `data`. Raises UsageError, which calls the data `name`."""
    return _from_utf8(_normalized(data, name), name, 1)


def _normalized(data: bytes, name: str) -> bytes:
    """Convert to UTF-8 with LF and without a mark. Unlike a string, the result has a predictable size."""
    for magic, problem in _BINARY_FORMATS:
        if data.startswith(magic):
            raise UsageError(f"{name} is {problem}")
    if encoding := wide_encoding(data):
        try:
            data = b"".join(text.encode() for text in codecs.iterdecode(_chunks(data), encoding))
        except UnicodeError:
            raise UsageError(f"{name} is not valid {encoding[:6].upper()}: save the file as UTF-8") from None
    data = data.removeprefix(codecs.BOM_UTF8).replace(b"\r\n", b"\n").replace(b"\r", b"\n")
    if (position := data.find(b"\0")) >= 0:
        line = 1 + data.count(b"\n", 0, position)
        raise UsageError(f"{name} is not a text file: line {line} has a NUL byte")
    return data


def _chunks(data: bytes) -> Iterator[bytes]:
    return (data[start : start + MIB] for start in range(0, len(data), MIB))


def wide_encoding(data: bytes) -> str | None:
    """Recognize UTF-16 and UTF-32 by their mark, or UTF-16 by the NUL bytes of its first ASCII characters."""
    for mark, encoding in _MARKS:
        if data.startswith(mark):
            return encoding
    zeros = "".join("x" if byte else "0" for byte in data[:4])
    return {"x0x0": "utf-16-le", "0x0x": "utf-16-be"}.get(zeros)


def _from_utf8(data: bytes, name: str, first_line: int) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        line = first_line + data.count(b"\n", 0, error.start)
        raise UsageError(
            f"{name}, line {line}: the text is in another encoding, such as Windows-1252: "
            "save the file as UTF-8"
        ) from None
