"""`keepstep report`: run statistics, the HTML report and incident traces.

Tests: `tests/unit/tools/test_report.py`, `tests/unit/tools/test_incident_trace.py` and
`tests/browser/test_page.py`.
"""
