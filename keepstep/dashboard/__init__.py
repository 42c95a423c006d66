"""The live dashboard of a job: its server, its page, and the figures that it shares with the HTML report.

Start with `server.py`, which serves the page in `static/` and the data of `documents.py`.

Tests: `tests/unit/dashboard/` and `tests/browser/`.
"""
