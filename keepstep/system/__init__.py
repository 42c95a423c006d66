"""Access to the operating system and the interpreter, for the daemons and the training process.

Start with `event_loop.py`, on which controllers and agents run. `subprocesses.py` starts programs from it.
`host_memory.py` reads the free memory, `process_start.py` start times, and `attributes.py` the script's objects.
`mounts.py` resolves paths, and `code_origin.py` tells the script's source files from those of libraries.
`paths.py` says whether a file exists, without hiding errors of the storage. `linux.py` has what some builds of Python lack.
`private_files.py` creates all that Keepstep writes.

Tests: `tests/unit/system/`.
"""
