"""Tells a download, which a drill may repeat, from a request that may change a service.

The method of an HTTP request does not tell, because a GET may take an item from a work queue. So it also matters which
library sends the request, or else whether the request names a file.
"""

from __future__ import annotations

import enum
import itertools
import os
import re
import shlex
import sys
import traceback
from collections.abc import Sequence

from keepstep.system.code_origin import CodeOrigin, origin_of


class CallerRole(enum.Enum):
    """What is known about the traffic of some code, and of the libraries that it calls."""

    KEEPSTEP = enum.auto()
    EVENT_LOOP = enum.auto()
    #: Its connections have no effect until they carry a request.
    HTTP_CLIENT = enum.auto()
    #: Its GET requests only read.
    DOWNLOADER = enum.auto()
    #: All its requests only read, like those for a listing or an access token.
    READ_ONLY = enum.auto()
    #: The script does not notice if its requests fail, as with telemetry.
    OPTIONAL = enum.auto()


#: By the dotted name of a package, module, class or function.
ROLES = {
    "asyncio": CallerRole.EVENT_LOOP,
    "http.client": CallerRole.HTTP_CLIENT,
    "urllib.request.urlretrieve": CallerRole.DOWNLOADER,
}
_OWN_PACKAGES = ("keepstep.wire.", "keepstep.worker.")

_REQUEST_LINE = re.compile(rb"([A-Z]+) (\S+) HTTP/1\.[01]\r\n")
# JSON and XML are absent, because many APIs have paths that end so.
_FILE_URL = re.compile(
    r"(\w+://[^/]+)?/[^?]*\.(arrow|bin|bz2|ckpt|csv|flac|gguf|gz|h5|hdf5|jpe?g|jsonl|mds|model|mp[34]|np[yz]|onnx"
    r"|parquet|pkl|png|pth?|safetensors|tar|tfrecords?|tgz|tiff?|tsv|txt|wav|webp|xz|zip|zstd?)(\?.*)?",
    re.IGNORECASE,
)

_UPLOAD_OPTIONS = {
    "curl": re.compile(r"-[a-zA-Z]*[dFKQTX]|--(config|data|form|json|quote|request|upload)"),
    "wget": re.compile(r"-[a-zA-Z]*[ei]$|--(body|config|execute|input|method|post)"),
}
_DOWNLOAD_COMMAND = re.compile(r"git (lfs )?(clone|fetch|pull)\b|(hf|huggingface-cli) download\b")
_STORE_COMMAND = re.compile(r"(aws s3|gcloud storage|gsutil|s5cmd) (cat|cp|ls|r?sync) \w+://(?!.*://)")
# Shell commands often combine a download with these.
_LOCAL_PROGRAMS = ("cat", "cd", "gunzip", "gzip", "mkdir", "mv", "rm", "tar", "true", "unzip", "zstd")
_SHELL_OPERATORS = "();|&\n"


def register(role: CallerRole, *names: str) -> None:
    """Give `role` to packages, modules, classes or functions, by their dotted names. Call it before the script."""
    ROLES.update(dict.fromkeys(names, role))


def caller_roles() -> set[CallerRole]:
    """Return the roles of the calling thread's frames, up to the nearest one of the script.

    Frames beyond it do not count, because a library says nothing about the script's callbacks.
    """
    roles: set[CallerRole] = set()
    passed_library = False
    for frame, _ in traceback.walk_stack(sys._getframe()):
        name = f"{frame.f_globals.get('__name__')}.{frame.f_code.co_qualname}"
        if name.startswith(_OWN_PACKAGES) and not passed_library:
            return {CallerRole.KEEPSTEP}
        prefixes = itertools.accumulate(name.split("."), "{}.{}".format)
        found = {ROLES[prefix] for prefix in prefixes if prefix in ROLES}
        origin = origin_of(frame.f_code.co_filename)
        if origin is CodeOrigin.SCRIPT and not found:  # a library may be installed from its source folder
            break
        passed_library |= origin in (CodeOrigin.INSTALLED, CodeOrigin.SCRIPT)
        roles |= found
    return roles


def is_download_request(data: bytes, roles: set[CallerRole]) -> bool:
    """Return whether `data`, which code with these roles sends, starts an HTTP request that only reads."""
    line = _REQUEST_LINE.match(data)
    if line is None:
        return False
    method, target = line.groups()
    if method == b"CONNECT":  # to a proxy; the requests in the tunnel are checked by themselves
        return True
    if method not in (b"GET", b"HEAD"):
        return False
    return CallerRole.DOWNLOADER in roles or _FILE_URL.fullmatch(target.decode("latin-1")) is not None


def is_download_command(words: Sequence[str]) -> bool:
    """Return whether a program with this command line is known to do nothing but read from the network."""
    program = os.path.basename(words[0])
    arguments = list(words[1:])
    if program in ("sh", "bash") and len(arguments) == 2 and arguments[0] == "-c":
        return _is_download_script(arguments[1])
    if program in _UPLOAD_OPTIONS:
        urls = [word for word in arguments if "://" in word]
        uploads = any(map(_UPLOAD_OPTIONS[program].match, arguments))
        return bool(urls) and all(map(_FILE_URL.fullmatch, urls)) and not uploads
    text = " ".join([program, *(word for word in arguments if word == "-" or not word.startswith("-"))])
    return bool(_DOWNLOAD_COMMAND.match(text) or _STORE_COMMAND.match(text))


def _is_download_script(script: str) -> bool:
    if "`" in script or "$(" in script or "<(" in script or ">(" in script:
        return False
    lexer = shlex.shlex(script, posix=True, punctuation_chars=_SHELL_OPERATORS)
    lexer.whitespace = " \t"
    lexer.whitespace_split = True
    lexer.commenters = ""
    try:
        groups = itertools.groupby(lexer, lambda word: not word.strip(_SHELL_OPERATORS))
        commands = [list(words) for is_operator, words in groups if not is_operator]
    except ValueError:  # an open quotation
        return False
    others = [words for words in commands if words[0] not in _LOCAL_PROGRAMS]
    return bool(others) and all(map(is_download_command, others))
