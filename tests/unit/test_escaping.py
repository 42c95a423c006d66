"""Escaped text shows what was typed, and no terminal or Markdown parser acts on it."""

from __future__ import annotations

import random
import re
import sys
import unicodedata
from collections.abc import Iterator

import pytest
from markdown_it import MarkdownIt

from keepstep.escaping import for_html, for_log, for_markdown, for_script_output, for_terminal, has_controls

ORDINARY = [
    "ECC [gpu3] at 0000:cd:00.0",
    r"C:\data\[1]",
    "ошибка памяти",
    "メモリ\u3000エラー",
    "می\u200cخواهم\u200f",
    "👩\u200d💻 10\u00a0GB",
]
PIECES = [
    *"\\`*_{}[]()<>#+-=.!|~&:;@$^\"' \t\n\r\x1b\x00\u00a0\u202e",
    *("a", "é", "漢", "1", "1. ", "2) ", "- ", "# ", " #", "---", "===", "    ", "**", "__", "~~", "```"),
    *("<b>", "</b>", "<!--", "-->", "[l](x)", "![i](x)", "[r]: x", "[^1]", "[ ] ", "<http://a.example>"),
    *("&amp;", "&#35;", "&#x41;", "amp;", "https://a.example/b_c", "www.a.example", "me@a.example"),
]


def random_texts(count: int) -> Iterator[str]:
    draw = random.Random(0)
    for _ in range(count):
        text = "".join(draw.choices(PIECES, k=draw.randint(1, 7)))
        if for_terminal(text).strip():
            yield text


@pytest.mark.parametrize("text", ORDINARY)
def test_ordinary_text_is_unchanged_on_a_terminal(text: str) -> None:
    assert for_terminal(text) == text and not has_controls(text)


def test_control_characters_are_written_as_in_python() -> None:
    shown = for_terminal("\x1b[2J \x1b]0;title\x07 \x9b1m \u202egpj \udce9 a\r\nb\t")
    assert shown == r"\x1b[2J \x1b]0;title\x07 \x9b1m \u202egpj \udce9 a\r\nb\t"
    assert for_terminal(shown) == shown


@pytest.mark.slow
def test_every_control_in_the_unicode_database_is_escaped() -> None:
    overrides = {"LRE", "RLE", "LRO", "RLO", "PDF", "LRI", "RLI", "FSI", "PDI"}
    controls = [
        character
        for character in map(chr, range(sys.maxunicode + 1))
        if unicodedata.category(character) in ("Cc", "Cs", "Zl", "Zp")
        or unicodedata.bidirectional(character) in overrides
    ]
    assert all(map(has_controls, controls))
    assert re.fullmatch("[!-~]+", for_terminal("".join(controls)))


def test_further_lines_of_a_message_are_marked() -> None:
    assert for_log("failed\r\n\tat line 3\n\njob ended\rx\u2028y\n") == [
        "failed",
        "| \tat line 3",
        "|",
        r"| job ended\rx\u2028y",
    ]
    assert for_log("") == [""]


@pytest.mark.parametrize(
    ("line", "shown"),
    [
        ("loss\t1.5", "loss\t1.5"),
        ("\x1b[1;31mred", "\x1b[1;31mred\x1b[0m"),
        ("\x1b[?25l 40%\x1b[A\x1b[2K", " 40%"),
        ("\x1b]52;c;aGk=\x07\x1bc", r"\x1b]52;c;aGk=\x07\x1bc"),
        ("\x1b\x1b[Kc", r"\x1bc"),
    ],
)
def test_script_output_keeps_only_its_colours(line: str, shown: str) -> None:
    assert for_script_output(line) == for_script_output(shown) == shown


@pytest.mark.parametrize(
    "text",
    [
        "rank 3: worker #7 was killed (SIGKILL), 1.5 s - see node-2.",
        "DCGM_FI_DEV_XID_ERRORS = 79 at 0000:3b:00.0!",
        r"R&D: 90% of C:\data costs $3",
        "-5 °C",
        "1.5 h",
        "--flag",
        "メモリ_エラー",
    ],
)
def test_ordinary_text_is_unchanged_in_markdown(text: str) -> None:
    assert for_markdown(text) == text


def test_html_is_escaped_along_with_controls() -> None:
    assert for_html('<a href="x">\udce9\x1b') == r"&lt;a href=&quot;x&quot;&gt;\udce9\x1b"


def test_bare_links_are_escaped_in_markdown() -> None:
    shown = for_markdown("https://a.example WWW.a.example me@a.example")
    assert shown == r"https\://a.example WWW\.a.example me\@a.example"


@pytest.mark.parametrize(
    "template",
    [
        "{0}",
        "first line\n{0}\nlast line",
        "# {0}",
        "- {0}",
        "by {0} and {0}.",
        "| a | b |\n|---|---|\n| {0} | {0} |",
    ],
)
def test_markdown_renders_as_the_typed_text(template: str) -> None:
    parser = MarkdownIt("commonmark").enable(["table", "strikethrough"])

    def parsed(text: str) -> list[tuple[str, str]]:
        tokens = parser.parse(template.format(text))
        return [(one.type, one.content) for token in tokens for one in token.children or [token]]

    expected = parsed("VALUE")
    for text in random_texts(600):
        shown = for_terminal(text).strip()
        assert parsed(for_markdown(text)) == [
            (kind, content.replace("VALUE", shown)) for kind, content in expected
        ], repr(text)
