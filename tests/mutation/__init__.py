"""Checks whether the unit tests notice small faults in recently changed code: `python -m tests.mutation --help`.

`mutants` finds the mutations, `relevance` chooses the tests of each, and `trial` runs them in a copy of the checkout.
The tests are in tests/support/test_mutation.py.

Neither of the usual libraries fits. mutmut renames every function and calls it through a wrapper, which changes the
stacks and code objects that Keepstep copies and inspects. Cosmic Ray runs one test command for all mutants, counts any
failure or timeout as a catch, and has no operator that drops a statement.
"""
