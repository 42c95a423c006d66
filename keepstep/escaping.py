"""Escape text so that a terminal, a log or a report shows it instead of acting on it."""

from __future__ import annotations

import html
import re

# Direction marks and joiners are not listed: Arabic, Hebrew, Indic scripts and emoji need them.
_CONTROL = re.compile(
    r"[\x00-\x1f\x7f-\x9f"  # C0 and C1, which start every escape sequence
    r"\u2028\u2029"  # line and paragraph separators
    r"\u202a-\u202e\u2066-\u2069"  # bidirectional embeddings, overrides and isolates
    r"\ud800-\udfff"  # lone surrogates, which cannot be encoded
    r"\ufeff]"  # byte order mark
)

# Sequences that set colours, and those with which progress bars move the cursor and erase lines.
_COLOUR_OR_CURSOR = re.compile(r"(\x1b\[[0-9;:]*m)|\x1b\[[0-9;?]*[A-HJKhl]")
_RESET = "\x1b[0m"

_MARKDOWN = re.compile(
    r"""
      [`*\[\]|~<>]
    | \\(?=[!-/:-@\[-`{-~]|$)       # a backslash that would escape the next character
    | (?<![^\W_])_ | _(?![^\W_])    # emphasis; snake_case is not
    | &(?=\#?\w*(?:;|$))            # entities
    | :(?=//) | (?<=www)\. | (?<=\S)@(?=\S)  # bare URLs and addresses
    | (?<!\S)\#(?=\#*(?:\s|$))      # the start or end of a heading
    | ^[-+](?=\s|$) | ^[-=:](?=[-=:\s]*$)    # lists, rules and underlines
    """,
    re.VERBOSE | re.IGNORECASE,
)
_NUMBERED_ITEM = re.compile(r"^(\d{1,9})(?=[.)](?:\s|$))")
# Every Markdown dialect understands these entities, but not all accept a backslash before the characters.
_ENTITIES = {"<": "&lt;", ">": "&gt;", "&": "&amp;"}


def has_controls(text: str) -> bool:
    """Return whether `text` has a line break or another character that `for_terminal` would escape.

    Unlike `str.isprintable`, this accepts no-break and ideographic spaces, joiners and direction marks.
    """
    return _CONTROL.search(text) is not None


def for_terminal(text: str, *, keep: str = "") -> str:
    r"""Return `text` as one line, with control characters written as in Python: `\n`, `\x1b`, `\u202e`.

    Nothing else changes, not even backslashes, so escaping twice is the same as escaping once.

    Args:
        keep: Control characters to leave in place, such as the line breaks of a whole document.
    """
    return _CONTROL.sub(lambda found: found[0] if found[0] in keep else ascii(found[0])[1:-1], text)


def for_log(message: str) -> list[str]:
    """Return the lines of a message that may span several, such as one with a traceback.

    Every line after the first starts with a bar, so that it cannot pass for a message of its own.
    """
    first, *rest = (for_terminal(line, keep="\t") for line in re.split(r"\r?\n", message.rstrip("\r\n")))
    return [first, *(f"| {line}".rstrip() for line in rest)]


def for_script_output(line: str) -> str:
    """Return a line of a script's output, to be printed among other lines.

    Colours are kept and end with the line. Cursor movements are removed, and other control characters are
    made visible.
    """
    parts = _COLOUR_OR_CURSOR.split(line)
    parts[::2] = [for_terminal(text, keep="\t") for text in parts[::2]]
    colours = [_RESET, *filter(None, parts[1::2])]
    return "".join(filter(None, parts)) + ("" if colours[-1] == _RESET else _RESET)


def for_html(text: str) -> str:
    """Return HTML that renders as `for_terminal(text)`, for an element or a quoted attribute."""
    return html.escape(for_terminal(text))


def for_markdown(text: str) -> str:
    """Return Markdown that renders as `for_terminal(text)`, without the spaces at either end.

    The result is safe in a paragraph, heading, list item or table cell, but not in a code span, where
    escapes have no effect. Characters are escaped only where they could be syntax, so that the file stays
    readable. Apply it once.
    """
    escaped = _MARKDOWN.sub(
        lambda found: _ENTITIES.get(found[0], "\\" + found[0]), for_terminal(text).strip()
    )
    return _NUMBERED_ITEM.sub(r"\1\\", escaped)
