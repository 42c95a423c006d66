"""The kinds of objects. Each kind describes an object as a node, and builds an object from such a node.

`images/fields.py` lists what each kind stores.

Tests: `tests/unit/transparent/snapshot/test_types.py` and
`tests/unit/transparent/snapshot/test_referents.py`.
"""
