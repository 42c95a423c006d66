"""Advice for a library's variable names the library, and does not ask the user to change its code."""

import pytest

from tests.unit.transparent.snapshot.running import record, write_script

LIBRARY = """
import hashlib, types
class Reader:
    def __init__(self):
        self._parts = {"first": types.SimpleNamespace(digest=hashlib.sha256())}
class Wrapper:
    def __init__(self, source):
        self._source = source
class Schedule:
    def __init__(self):
        self._lines = open(__file__)
        self._lines.digest = hashlib.sha256()  # an omission
def rows():
    digest = hashlib.sha256()
    while True:
        yield digest.hexdigest()
def hasher():
    digest = hashlib.sha256()
    return lambda: digest
def fit(step):
    digest = hashlib.sha256()
    step()
    return digest
def fit_in_c(step):
    list(map(lambda _: step(), [1]))
"""
OWN_FIX = "Keep it in a function that does not span optimizer.step()"


def only_report(tmp_path, value):
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages" / "shelf.py").write_text(LIBRARY)
    script = f"""
        import hashlib, sys
        sys.path.append("{tmp_path}/site-packages")
        import shelf
        class Subclass(shelf.Reader):
            def count(self): return len(self._parts)
        class Own(shelf.Wrapper):
            def __init__(self): self._digest = hashlib.sha256()
        value = {value}
        commit()
        report(value is None)
    """
    (text,) = record(write_script(tmp_path, script), tmp_path)["problems"]
    return text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("value", "author"),
    [
        ("shelf.Reader()", "Reader"),
        ("Subclass()", "Reader"),
        ("(lambda rows: next(rows) and rows)(shelf.rows())", "rows()"),
        ("shelf.hasher()", "hasher.<locals>.<lambda>()"),
        ("bool(shelf.fit(commit))", "fit()"),
        ("shelf.fit_in_c(commit)", "fit_in_c()"),
        ("shelf.Schedule()", "Schedule"),
    ],
)
def test_report_of_a_librarys_variable_names_the_library(tmp_path, value, author):
    text = only_report(tmp_path, value)
    assert f"This belongs to {author} of the library shelf" in text
    assert OWN_FIX not in text and "Write the loop" not in text


@pytest.mark.slow
@pytest.mark.parametrize("value", ["Own()", "shelf.Wrapper(Own())", "[hashlib.sha256()]"])
def test_scripts_own_variable_keeps_its_advice(tmp_path, value):
    text = only_report(tmp_path, value)
    assert OWN_FIX in text and "library" not in text


@pytest.mark.slow
def test_argument_of_a_library_gets_both_kinds_of_advice(tmp_path):
    text = only_report(tmp_path, "shelf.Wrapper(hashlib.sha256())")
    assert "the library shelf" in text and f"If it comes from the script: {OWN_FIX}" in text
