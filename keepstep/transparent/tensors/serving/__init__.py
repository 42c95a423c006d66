"""Transparent mode: a survivor keeps the tensors of its last update, and serves them to replacements.

Start with `served_state.py`, and then `source.py`. The tests are in
`tests/unit/transparent/tensors/serving/`.
"""
