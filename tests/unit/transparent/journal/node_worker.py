"""One worker on shared storage, without a job. Each line of its input is Python code, as JSON, and gets one reply.

The code may call `commit()` and `take_over()`. Its globals are its state, and its record is a local file.
"""

import io
import json
import logging
import logging.handlers
import os
import pickle
import sys
from pathlib import Path

from keepstep.checkpoint.undo_log import LogHeader
from keepstep.transparent.integrations import descriptors
from keepstep.transparent.journal import interception, lost_output, outputs, replay
from keepstep.transparent.journal.operations import JournalWriter, SegmentJournal
from keepstep.transparent.journal.outputs import output_tracker
from keepstep.transparent.snapshot.rules import rule_for
from keepstep.transparent.snapshot.type_rules import files
from keepstep.transparent.undo.tracker import tracker

NODE, RECORD = sys.argv[1:]
outputs.cache_identity = lost_output.cache_identity = replay.host_identity = lambda: NODE
interceptor = interception.install()
tracker.begin(LogHeader("", "", ""))
reasons = []
keeps_results = True


def begin_segment(pages):
    def store(journal, durable):
        if durable or keeps_results:
            Path(RECORD).write_bytes(pickle.dumps((pages, journal)))

    store((), True)
    writer = JournalWriter(store, NODE)
    interceptor.begin_segment(lambda: writer)


def commit():
    interceptor.end_segment()
    interceptor.end_replay()
    output_tracker.begin_commit()
    interceptor.note_open_logs()
    for value in list(globals().values()):
        if isinstance(value, io.FileIO | descriptors.FileDescriptor):
            rule_for(type(value)).capture(value)
    begin_segment(output_tracker.commit())


def take_over():
    pages, journal_pages = pickle.loads(Path(RECORD).read_bytes())  # noqa: S301
    journal = SegmentJournal.decode(journal_pages)
    reasons.extend(filter(None, [lost_output.why_output_is_lost(pages, journal)]))
    output_tracker.inherit(pages)
    repeated = replay.FileReplay(journal, reasons.append, on_marker=reasons.append)
    begin_segment(pages)
    interceptor.begin_replay(repeated)


def resume():
    pages, _ = pickle.loads(Path(RECORD).read_bytes())  # noqa: S301
    reasons.extend(filter(None, [lost_output.why_saved_output_is_lost(pages)]))


def write(name, text, mode="a"):
    with open(name, mode) as file:
        file.write(text)


def logger(name, **options):
    log = logging.Logger(name)
    log.addHandler(logging.handlers.RotatingFileHandler(name, **options))
    return log


files.register()
descriptors.INTEGRATIONS[0].declare()
for line in sys.stdin:
    exec(json.loads(line))
    print(json.dumps("; ".join(reasons)), flush=True)
os._exit(0)
