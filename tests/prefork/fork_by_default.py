"""Make `fork` the default start method of `multiprocessing`, as it is before Python 3.14.

Under `forkserver`, each rank would import torch again for its loader workers, which triples the time of many tests.
Many samples also hold generators and iterators that only a forked worker can inherit.
A script may still choose a method. Jobs without this folder's sitecustomize have Python's own default.
"""

import sys

if sys.version_info >= (3, 14):
    from multiprocessing import context

    context._default_context._default_context = context._concrete_contexts["fork"]
