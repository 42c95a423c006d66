"""`LaunchDetails`: the parts of an argument, a variable or a file that differ in every launch. Must not import torch.

A scheduler gives each job another id, host, port and temporary folder, and batch scripts add time stamps, random ids
and fresh credentials. Nobody has chosen those, so they must not stop a resume. Some are recognized only by their name
or form, so a caller still reports the difference.
"""

from __future__ import annotations

import contextlib
import datetime
import functools
import hashlib
import os
import re
import socket
import time
from collections.abc import Mapping

from keepstep.patching.builtin_functions import unredirected

MAX_TEXT_CHARS = 64 << 10

_QUEUE_DAYS = 30  # a time stamp may be from the job's submission
_MAX_WORD_CHARS = 400
_real_scandir = unredirected(os.scandir)  # a sandbox makes the job's output folders look empty

# `mask` puts these in place of any text, of a number, and of one letter or digit.
_ANY_TEXT, _ANY_NUMBER, _ANY_CHARACTER = "\0", "\1", "\2"
_WILDCARDS = {_ANY_TEXT: ".+", _ANY_NUMBER: r"\d+", _ANY_CHARACTER: r"\w"}

_NAME_START = r"(?<![a-z0-9])(?<!per[_-])(?<!max[_-])(?<!num[_-])"
_PLACE_KEYS = (
    r"(?:job|run)[_-]?id|host(?:name|s)?|(?:node|pod)[_-]?(?:name|list|uid)|addr|port|ip|te?mp[_-]?dir"
)
_OTHER_KEYS = (
    r"job[_-]?name|scratch(?:[_-]?dir)?|attempt|restart[_-]count|num[_-]threads"
    r"|(?:local|node|machine)[_-]rank|world[_-]size|nnodes"
    r"|secret|passw(?:or)?d|credentials?|cookie|(?:api|(?:secret)?access|secret|private)[_-]?key(?:[_-]id)?"
)
_PLACE_NAME = re.compile(rf"{_NAME_START}(?:{_PLACE_KEYS})$", re.I)
_LAUNCH_NAME = re.compile(rf"{_NAME_START}(?:{_PLACE_KEYS}|{_OTHER_KEYS})$", re.I)
_ASSIGNS = r"""["']?[ \t]*[=:][ \t]*["']?"""
# A tokenizer's special tokens are settings.
_KEYED_VALUE = re.compile(
    rf"({_NAME_START}(?:(?:{_PLACE_KEYS}|{_OTHER_KEYS}){_ASSIGNS}|(?:session|access)?token{_ASSIGNS}(?![<\[]|-?\d+\b)))"
    r"""(?!(?:true|false|null|none)\b)[^\s"',{}\[\]]+""",
    re.I,
)
_OPTION_WITH_VALUE = re.compile(r"(?<!\S)(--?[A-Za-z][\w.-]*) (?!--)")
_PLACES = re.compile(
    r"(?<![\w.])\d{1,3}(?:\.\d{1,3}){3}(?![\w.])(?::\d+)?|(?<=localhost:)\d+|(?<=\0:)\d+"
    r"|(?<=:)[^\s:/@]+(?=@)"  # the password in an address
)
_TEMPORARY_NAME = re.compile(
    r"(?:(?<=/tmp\.)\w{10}|(?<=/tmp)\w{8})(?!\w)"
)  # from mktemp or Python's tempfile
_NUMBERED = re.compile(r"(?<![a-z])((?:job|pid|node|host)[_-]?|run[_-]?(?=\d{4}))\d+", re.I)
_TEMPORARY_FOLDER = re.compile(r"/[^/]*(te?mp|scratch|local|shm|nvme|ssd)", re.I)

_CLOCK = r"[0-2]\d[-:_.h]?[0-5]\d(?:[-:_.m]?[0-5]\d(?:[.,_]\d+)?)?"
_DATE_COMMAND = re.compile(r"\b(?:Mon|Tue|Wed|Thu|Fri|Sat|Sun) \w{3} +\d+ \d\d:\d\d:\d\d (?:\w+ )?\d{4}")
_UNIX_TIME = re.compile(r"(?<![\d.])(\d{10})(?<!00000)(?:\d{3}){0,3}(?:\.\d+)?(?!\d)")

# A revision looks like a random id, but selects a model or a data set.
_ID = re.compile(
    rf"(?P<revision>revision{_ASSIGNS}\w+)|(?P<uuid>[0-9a-f]{{8}}(?:-[0-9a-f]{{4}}){{3}}-[0-9a-f]{{12}})"
    r"|(?<![a-z0-9])(?<!\d\.)[a-z0-9]{8,}",
    re.I,
)
_HEXADECIMAL = re.compile(r"(?=.*\d)(?=.*[a-f])[0-9a-f]+")
_LETTER_BESIDE_DIGIT = re.compile(r"[A-Za-z](?=\d)|\d(?=[A-Za-z])")
_SEPARATORS = re.compile(r"""[\s"',=]+""")
_PIECE = re.compile(r"(?P<token>[A-Za-z0-9]{6,})|.", re.S)


def is_launch_name(name: str) -> bool:
    """Guess whether a variable holds a detail of the launch, whatever its value."""
    return _LAUNCH_NAME.search(name) is not None


class LaunchDetails:
    """The details of this launch.

    Attributes:
        directory: The job's start directory.
        launched_ns: When the launch began.
    """

    def __init__(self, environment: Mapping[str, str], directory: str, launched_ns: int) -> None:
        self.directory = directory
        self.launched_ns = launched_ns
        self._now_s = time.time()
        self._values = frozenset(
            value
            for name, value in environment.items()
            if _PLACE_NAME.search(name) and any(character in "/0123456789" for character in value)
        )

    def note_path(self, path: str) -> None:
        """Call with each text that may be a folder, before the script uses it.

        A folder for temporary files that was empty at the launch holds no input, so it is a detail.
        """
        is_outside = path.startswith("/") and not f"{path}/".startswith(f"{self.directory}/")
        if is_outside and _TEMPORARY_FOLDER.search(path):
            with contextlib.suppress(OSError, ValueError), _real_scandir(path) as entries:
                # Another rank's setup may be ahead.
                if all(
                    entry.stat(follow_symlinks=False).st_mtime_ns >= self.launched_ns for entry in entries
                ):
                    self._values |= {path.rstrip("/")}

    def mask(self, text: str) -> str:
        """Return `text` with wildcards in place of the details of this launch."""
        text = _KEYED_VALUE.sub(lambda match: match[1] + _ANY_TEXT, _OPTION_WITH_VALUE.sub(r"\1=", text))
        text = _PLACES.sub(_ANY_TEXT, _any_of(self._values).sub(_ANY_TEXT, text))
        text = _DATE_COMMAND.sub(lambda match: re.sub(r"\w+", _ANY_TEXT, match[0]), text)
        text = _ID.sub(_mask_id, _TEMPORARY_NAME.sub(lambda match: _ANY_CHARACTER * len(match[0]), text))
        text = _UNIX_TIME.sub(self._mask_unix_time, _recent_stamps(self._now_s).sub(_mask_numbers, text))
        return _NUMBERED.sub(lambda match: match[1] + _ANY_NUMBER, text)

    def _mask_unix_time(self, match: re.Match[str]) -> str:
        is_recent = abs(self._now_s - int(match[1])) < _QUEUE_DAYS * 86400
        return _mask_numbers(match) if is_recent else match[0]

    def digest_without(self, text: str) -> str | None:
        """Identify a text that is not stored, apart from the launch's details. Returns None if it has none.

        The digest has 24 bits, which are too few to identify a secret.
        """
        if len(text) > MAX_TEXT_CHARS or (words := _words(self.mask(text))) == _words(text):
            return None
        # A detail may have another form in each launch, as a job id that has only digits by chance.
        plain = re.sub("[\0-\2]+", _ANY_TEXT, " ".join(words))
        return hashlib.sha256(plain.encode(errors="backslashreplace")).hexdigest()[:6]

    def explain(self, old: str, new: str) -> bool:
        """Return whether an earlier launch's text differs from this launch's only in such details."""
        if len(new) > MAX_TEXT_CHARS:
            return old == new
        old_words, masked_words = _words(old), _words(self.mask(new))
        return len(old_words) == len(masked_words) and all(map(_fits, old_words, masked_words))


@functools.lru_cache(maxsize=1)
def _any_of(values: frozenset[str]) -> re.Pattern[str]:
    """Match the values, and the names of this node and of others that differ from it in their numbers."""
    host = re.sub(r"\d+", r"\\d+", re.escape(socket.gethostname().partition(".")[0] or "localhost"))
    patterns = [_value_pattern(value) for value in sorted(values, key=len, reverse=True)]
    return re.compile("|".join([*patterns, rf"(?<![A-Za-z0-9]){host}(?![A-Za-z0-9])"]))


def _value_pattern(value: str) -> str:
    """A short or round number may equal a setting by chance, so it counts only as a part of a name or a path."""
    if not value.isdigit():
        return rf"(?<![A-Za-z0-9]){re.escape(value)}(?![A-Za-z0-9])"
    if len(value) < 4 or value.endswith("00"):
        return rf"(?:(?<=[/_])|(?<=[a-z]{{2}}-)){value}(?![A-Za-z0-9])"
    return rf"(?<!\d)(?<!\d\.){value}(?!\d)"


@functools.lru_cache(maxsize=1)
def _recent_stamps(now_s: float) -> re.Pattern[str]:
    """Match the time stamps of recent days. A date alone may name a data set, so it must be about today's."""
    today = datetime.date.fromtimestamp(now_s)
    days = [today - datetime.timedelta(days=count) for count in range(-1, _QUEUE_DAYS)]
    dates = [day.strftime("%y[-_./]?%m[-_./]?%d") for day in days]
    without_year = "|".join(day.strftime("%m[-_]?%d") for day in days)
    return re.compile(
        rf"(?<!\d)(?<!\d\.)(?:(?:20)?(?:{'|'.join(dates)})[T_ /-]?{_CLOCK}"
        rf"|(?:{without_year})[_-]{_CLOCK}|20(?:{'|'.join(dates[:3])}))(?!\d)"
    )


def _mask_numbers(match: re.Match[str]) -> str:
    return re.sub(r"\d+", _ANY_NUMBER, match[0])


def _mask_id(match: re.Match[str]) -> str:
    token = match[0]
    is_long_key = len(token) >= 20 and len(_LETTER_BESIDE_DIGIT.findall(token)) >= 5
    if match["revision"] or not (match["uuid"] or is_long_key or _HEXADECIMAL.fullmatch(token)):
        return token
    return re.sub(r"\w", _ANY_CHARACTER, token)


def _words(text: str) -> list[str]:
    return [word for word in _SEPARATORS.split(text) if word]


def _fits(old: str, masked: str) -> bool:
    """Return whether a word matches the wildcards, or else differs from it only in short random ids."""
    if old == masked or max(len(old), len(masked)) > _MAX_WORD_CHARS:
        return old == masked
    pattern, tokens = "", []
    for piece in _PIECE.finditer(re.sub("\0+", _ANY_TEXT, masked)):
        if token := piece["token"]:
            tokens.append(token)
            pattern += f"([A-Za-z0-9]{{{len(token)}}})"
        else:
            pattern += _WILDCARDS.get(piece[0]) or re.escape(piece[0])
    match = re.fullmatch(pattern, old)
    return match is not None and all(map(_are_equal_or_random, match.groups(), tokens))


def _are_equal_or_random(old: str, new: str) -> bool:
    """One short id may look like a word by chance. But two of them have little in common, unlike resnet18 and resnet50."""
    if 2 * sum(map(str.__ne__, old, new)) <= len(old):
        return old == new
    is_mixed = any(len(_LETTER_BESIDE_DIGIT.findall(token)) >= 3 for token in (old, new))
    return len(old) < 20 and (is_mixed or _HEXADECIMAL.fullmatch(old + new) is not None)
