"""The error numbers with which storage fails, and their texts."""

from __future__ import annotations

import errno
import os
import re

FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)
DEVICE_ERRNOS = (errno.EIO, errno.EREMOTEIO, errno.ENXIO, errno.ENODEV, errno.ESTALE)
# How FUSE, Lustre, SMB and NFS report a lost server. Sockets have these errors too, but name no file.
_SERVER_ERRNOS = (errno.ENOTCONN, errno.ECONNABORTED, errno.ESHUTDOWN, errno.EHOSTDOWN, errno.ETIMEDOUT)
TRANSIENT_ERRNOS = (*FULL_ERRNOS, *DEVICE_ERRNOS, *_SERVER_ERRNOS)
# A failing disk becomes read-only. At a job's start, that error is more likely a wrong choice of directory.
STORAGE_ERRNOS = (*TRANSIENT_ERRNOS, errno.EROFS)


def outage_pattern(*other_errnos: int) -> re.Pattern[str]:
    """Return a pattern for the text of a failed device, of a lost server, or of one of `other_errnos`."""
    anywhere = "|".join(map(os.strerror, (*DEVICE_ERRNOS, errno.ESHUTDOWN, *other_errnos)))
    before_path = "|".join(map(os.strerror, _SERVER_ERRNOS))
    return re.compile(rf"({anywhere})\b|({before_path})(?=: ')")
