"""Tells a download, which a drill may repeat, from a request that may change a service.

Neither the method nor the path tells, because `GET /next.npy` may take an item from a work queue. So a GET counts
only if the protocol of its library or server makes it a read, or if the job has got only files from that folder.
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
from keepstep.transparent.sandbox.network import file_folders
from keepstep.transparent.sandbox.network.http_request import HttpRequest


class CallerRole(enum.Enum):
    """What is known about the traffic of some code, and of the libraries that it calls."""

    KEEPSTEP = enum.auto()
    EVENT_LOOP = enum.auto()
    #: Its connections have no effect until they carry a request.
    HTTP_CLIENT = enum.auto()
    #: Its GET requests only read: it speaks a store's protocol, or itself caches or repeats them.
    DOWNLOADER = enum.auto()
    #: All its requests only read, like those for a listing or an access token.
    READ_ONLY = enum.auto()
    #: The script does not notice if its requests fail, as with telemetry.
    OPTIONAL = enum.auto()
    #: It belongs to an external resource, whose declaration says what a replacement repeats.
    DECLARED = enum.auto()


#: By the dotted name of a package, module, class or function.
ROLES = {
    "asyncio": CallerRole.EVENT_LOOP,
    "http.client": CallerRole.HTTP_CLIENT,
}
_OWN_PACKAGES = ("keepstep.wire.", "keepstep.worker.")

# The addresses at which object stores and hubs serve nothing but stored files.
_STORE_URL = re.compile(
    r"""(https?://)?
    ( ([\w-]+\.)* ( s3([.-](dualstack\.)?[a-z]{2}(-[a-z]+)+-\d)?\.amazonaws\.com | storage\.googleapis\.com
                  | blob\.core\.windows\.net | r2\.cloudflarestorage\.com | xethub\.hf\.co ) /
    | cdn-lfs[\w-]*\.(hf|huggingface)\.co/
    | huggingface\.co/([^/?]+/){1,3}(resolve|resolve-cache)/
    | github\.com/[^/?]+/[^/?]+/releases/download/
    | (raw|objects|release-assets)\.githubusercontent\.com/
    )""",
    re.VERBOSE,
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


def reads_from_store(request: HttpRequest) -> bool:
    """Return whether the protocol of the request's server makes it a download."""
    return request.is_read and _STORE_URL.match(request.server + request.target) is not None


def is_download_request(request: HttpRequest, roles: set[CallerRole]) -> bool:
    """Return whether a request, which code with these roles sends, is known to be repeatable."""
    if request.method == "CONNECT":  # to a proxy; the requests in the tunnel are checked by themselves
        return True
    if request.is_read and CallerRole.DOWNLOADER in roles:
        return True
    return reads_from_store(request) or file_folders.serves_files(request)


def is_download_command(words: Sequence[str]) -> bool:
    """Return whether a program with this command line is known to do nothing but read from the network."""
    program = os.path.basename(words[0])
    arguments = list(words[1:])
    if program in ("sh", "bash") and len(arguments) == 2 and arguments[0] == "-c":
        return _is_download_script(arguments[1])
    if program in _UPLOAD_OPTIONS:
        urls = [word for word in arguments if "://" in word]
        uploads = any(map(_UPLOAD_OPTIONS[program].match, arguments))
        return bool(urls) and all(map(_STORE_URL.match, urls)) and not uploads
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
